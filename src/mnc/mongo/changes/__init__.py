"""Read change streams.

| Module | Contents |
| --- | --- |
| `change_source` | opening change streams, and checking positions |
| `change_stream` | an open change stream; the remaining modules serve it |
| `resuming_cursor` | a cursor that reopens itself, and its modes of reading |
| `change_pipeline` | the stages with which that cursor is opened |
| `cursor` | one cursor on the server, one reply at a time |
| `event_names` | events that name a collection which the filter didn't select |
| `lookup_choice` | whether MongoDB or `mnc` looks up the documents of updates |
| `update_lookup` | the documents of a reply's updates, added in bulk |
| `sharded_events` | corrections for the misleading events of a sharded cluster |
| `shard_removals` | the detection of a removed shard |
| `replaced_collections` | the updates of a collection whose name has gone to a view |
| `event_recovery` | what to do about an event that makes a reply fail |
| `unreadable_events` | how to read such an event |
"""
