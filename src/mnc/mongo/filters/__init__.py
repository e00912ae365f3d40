"""Have MongoDB evaluate the filters in the settings.

| Module | Contents |
| --- | --- |
| `names` | the server-side filter on collection names |
| `pipeline` | MONGO_PIPELINE, as stages of a change stream or a snapshot |
| `lenient_expression` | that pipeline's expressions, rewritten to tolerate missing fields |
| `query` | MONGO_QUERY, which drops events or turns them into deletes |
| `probes` | paths and exclusions that match nothing in any collection |
| `misses` | the filters that pass nothing of one collection |
| `expectations` | the fields and types that a query needs in order to match |
"""
