"""Read the application's data: changes, documents, and the names of collections.

| Module | Contents |
| --- | --- |
| `change_source` | opening change streams, and checking positions |
| `change_stream` | an open change stream; the modules up to `unreadable_events` serve it |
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
| `oplog_window` | where the oplog begins |
| `oplog_growth` | when an oplog that was never truncated will lose a position |
| `scan` | the documents that a snapshot or `mnc verify` covers, step by step |
| `documents` | the queries for a chunk of documents, and for the keys that match a query |
| `document_lookup` | many documents by `_id` |
| `paging` | all pages of a query's result |
| `discovery` | the collections that the settings match or name |
| `contents` | whether a collection holds any connector's checkpoints |
"""
