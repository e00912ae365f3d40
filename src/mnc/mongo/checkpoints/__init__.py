"""The documents that `mnc` keeps in MONGO_RESUME_TOKENS_COLLECTION.

| Module | Contents |
| --- | --- |
| `own_documents` | the fields of checkpoints, requests and retirement records |
| `checkpoint_store` | the reads and writes of lanes |
| `discovery_store` | the positions and retirement records of discovery |
| `batched_collection` | the commands that both send, shared by concurrent calls |
| `extensions` | the one document that advances the checkpoints of quiet collections |
| `requests` | the writes of commands such as `mnc pause`, and their progress |
| `paced_search` | polling for requests without scanning all checkpoints |
| `heartbeats` | how connectors that share the collection find each other |
| `losses` | what consumers may lack, until it is repaired or dismissed |
| `field_records` | what is known about a collection's fields, and which reports are dismissed |
| `instance_reports` | the running instances' settings and problems |
| `sign_outs` | the web UI's sessions that have signed out |
| `group_register` | the record of a cluster's Raft group |
| `other_connector_tokens` | the resume tokens of an earlier connector, for `mnc migrate` |
"""
