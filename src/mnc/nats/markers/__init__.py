"""Read and maintain the markers, which hold the collections' positions in a stream.

`mnc.position` explains what a marker means. `mnc.nats.writers` stores one with each batch.

| Module | Contents |
| --- | --- |
| `marker_format` | a marker's message |
| `subject_history` | with which subjects and partitions a collection's events were published |
| `position_markers` | a collection's position, from its marker and its last event |
| `marker_placement` | when to renew a marker, and whether to roll up its predecessors |
| `exposed_consumers` | which consumers a rollup can harm |
| `rollup_guard` | when a rollup harms no consumer |
| `retired_markers` | the expiry of the markers of retired collections |
| `other_streams` | a collection's markers in the account's other streams |
| `event_location` | a collection's events, under whichever subjects they were published |
"""
