"""Small helpers that know nothing about change streams or JetStream.

| Module | Contents |
| --- | --- |
| `concurrency` | patterns for trio tasks, such as batched calls and bounded fan-out |
| `backoff` | the delays between retries and restarts |
| `formatting`, `quoting` | sizes, durations and names in messages; untrusted text in a terminal |
| `json_text` | JSON encoding and decoding |
| `name_lookup` | host names, with a deadline |
| `runtime_tuning` | the allocator, the garbage collector and imports |
| `supported_servers` | the oldest supported versions of MongoDB and nats-server |
"""
