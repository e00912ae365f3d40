"""Have MongoDB evaluate the filters in the settings, and check that they fit the collections.

| Module | Contents |
| --- | --- |
| `names` | the server-side filter on collection names |
| `pipeline` | MONGO_PIPELINE, as stages of a change stream or a snapshot |
| `lenient_expression` | that pipeline's expressions, rewritten to tolerate missing fields |
| `query` | MONGO_QUERY, which drops events or turns them into deletes |
| `tenants` | `{tenant:PATH}`, which turns a change of the tenant into three events |
| `sample` | a bounded number of a collection's documents |
| `probes` | paths and exclusions that match nothing in any collection; missing images |
| `misses` | the filters that pass nothing of one collection |
| `expectations` | the fields and types that a query needs in order to match |
| `census` | the fields and types of a few documents |
| `drift` | the named fields that have vanished, or changed their type |
| `images` | the settings that need pre- and post-images |
| `record` | what is remembered about a collection's fields, and the remedies of its reports |
| `collection_probe` | one collection's misses and drift, while the service runs |
"""
