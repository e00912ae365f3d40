"""The MongoDB driver, on pymongo.

Each part imports only those below it.

| Part | Contents |
| --- | --- |
| `checkpoints` | the documents that `mnc` stores: checkpoints, requests and heartbeats |
| `discovery` | the collections that the settings match |
| `oplog` | how far back the oplog reaches |
| `changes` | change streams |
| `documents` | the documents for snapshots, and lookups by `_id` |
| `filters` | queries, pipelines and the filter on names, and probes for their mistakes |
| `connection` | the client, its options and logins, and errors |
| `pymongo_internals` | every use of pymongo's private parts |
| `decode` | raw BSON replies |
"""
