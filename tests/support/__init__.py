"""Helpers for tests and benchmarks on real servers. The fakes are in `tests.fakes`.

| Servers | |
| --- | --- |
| `servers` | single MongoDB and NATS servers |
| `mongo_cluster` | a replica set of three, behind proxies |
| `sharded_cluster` | a sharded cluster |
| `guarded` | a MongoDB that requires authentication |
| `login_server` | a MongoDB that requires a passwordless login |
| `nats_cluster` | a cluster of three nats-servers |
| `leaf_node` | a hub with a leaf node |
| `aged` | a stream that behaves like one that is months old |
| `postgres` | a Postgres server |
| `http_server` | a stand-in for a third party's HTTP server |
| `credentials` | nkeys, JWTs and certificates |

| Programs under test | |
| --- | --- |
| `connector` | `mnc serve` as a process |
| `deployment` | a database, a stream, and the connectors between them |
| `two_streams` | settings with a second stream and a second partition |
| `cluster` | several instances of one deployment |
| `forked` | a quick start of `mnc`, the sink and the Python clients |
| `released` | the last release of `mnc` |
| `earlier_connector` | what the predecessor of `mnc` leaves behind |
| `sinks` | `mnc-postgres` as a process |
| `consumers` | the clients and examples, installed as a user does |
| `manual` | the manual's blocks of code |
| `publishers` | publishers for a stream on a real or a fake server |
| `owned_stream` | the NATS driver, for tests that publish without a lane |

| Workloads | |
| --- | --- |
| `writer` | seeded random changes to a few collections |
| `tenants` | seeded changes to databases with the same collection names |
| `live_consumer` | a consumer that keeps up with an expiring stream |
| `handlers` | a worker's handlers that use common libraries |
| `bystanders` | a worker, a stopped consumer and a lagging one |

| Checks | |
| --- | --- |
| `oracle` | that a stream holds exactly what MongoDB committed |
| `snapshots` | that a stream with snapshots reproduces its collections |
| `lookups` | that the bulk lookup equals `updateLookup` |
| `leaks` | that no output contains secrets or documents |

| Observing | |
| --- | --- |
| `jetstream` | JetStream requests without the code of `mnc` |
| `nats_reader` | reading a large stream quickly |
| `reads` | the MongoDB operations of a connector |
| `exposed` | parsing `/metrics` |
| `browser` | a real browser |
| `waiting` | waiting for a condition |

| Running tests | |
| --- | --- |
| `programs` | the programs that tests need besides Python packages |
| `selection` | the markers by which the scripts select tests |
| `timers` | the marker `short_timers` |
| `soak` | the markers `soak` and `nightly`; the soak test's measurements and report |
| `sanitizers` | the pytest plugin of `.scripts/sanitize` |
| `setting_coverage` | the marker `setting` |
| `logs` | the logging configuration |
| `http_client` | one HTTP client for polling |
| `asyncio_loop` | asyncio's event loop, for nats-py without `mnc` |
"""
