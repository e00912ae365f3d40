"""The buckets beside a stream: key-value buckets, and the object store for large payloads.

| Module | Contents |
| --- | --- |
| `kv_bucket` | a collection's key-value bucket |
| `large_payloads` | storing large payloads, and sweeping the orphaned ones |
| `complete_messages` | reading a stream with its large payloads resolved |
"""
