"""Read messages from a stream, without making the server scan all of it.

| Module | Contents |
| --- | --- |
| `lookup` | single messages, without their large payloads |
| `event_parsing` | the event in a message, for people to read |
| `durable_consumers` | the backlog of users' consumers |
| `old_backlogs` | whose backlog a shorter maximum age would delete |
| `oldest_event` | how far retention has got |
| `distance_estimator` | how many bytes a stream has stored after a message |
| `tail` | all messages in order, across broken connections |
| `stream_end` | whether a consumer on a replica has really reached the end |
| `stretches` | the parts of a large stream that have the messages of a filter |
| `range_reader` | those parts, read and merged in order |
| `consumer` | batches from an ephemeral consumer |
| `pull` | the creation of consumers, pull requests, and the messages that they deliver |
"""
