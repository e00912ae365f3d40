"""Have MongoDB evaluate the filters in the settings.

| Module | Contents |
| --- | --- |
| `names` | the server-side filter on collection names |
| `pipeline` | MONGO_PIPELINE, as stages of a change stream or a snapshot |
| `lenient_expression` | that pipeline's expressions, rewritten to tolerate missing fields |
| `query` | MONGO_QUERY, which drops events or turns them into deletes |
| `probes` | whether the filters fit a collection's documents |
"""
