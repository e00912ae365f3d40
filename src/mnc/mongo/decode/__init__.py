"""Decode MongoDB's replies from raw BSON. No I/O.

| Module | Contents |
| --- | --- |
| `decoding` | a cursor's fields at once, and its events lazily |
| `incremental_decoder` | large documents, without holding the GIL for long |
| `raw_documents` | documents that stay BSON, and their fields, read or replaced without decoding |
"""
