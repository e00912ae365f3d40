"""Read the application's documents.

| Module | Contents |
| --- | --- |
| `scan` | the documents that a snapshot or `mnc verify` covers, step by step |
| `chunks` | the queries for a chunk of documents, and for the keys that match a query |
| `document_lookup` | many documents by `_id` |
| `paging` | all pages of a query's result |
"""
