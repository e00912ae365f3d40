"""What the streams and buckets of `mnc` must look like, and what their state means. No I/O.

| Module | Contents |
| --- | --- |
| `stream_info` | what JetStream reports about a stream, as types |
| `stream_config` | the stream's subjects and flags, and the server versions that they need |
| `retention` | how a stream differs from the retention settings, and what may be changed |
| `subject_patterns` | whether subjects with wildcards cover or overlap each other |
| `subject_transform` | subjects before and after a stream's `subject_transform` |
| `companions` | the buckets and the notice stream that belong to a stream, and their retention |
| `bucket_config` | the stream behind a key-value bucket |
| `payload_bucket` | the names and formats of the bucket for large payloads |
| `permissions` | the subjects that the NATS user needs, and what fails without each |
| `account` | what a NATS account has room for |
| `redundancy` | whether a stream has too few replicas |
| `stream_usage` | how much a stream holds, and when it will be full |
"""
