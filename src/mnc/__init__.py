"""mnc: change data capture from MongoDB to NATS JetStream, exactly once and in order.

Read the core first. An event passes through its first three packages in this order:

| The core | |
| --- | --- |
| `capture` | reads change streams, and routes each event to its collection's lane |
| `encode` | turns an event into a message: subject, headers and payload |
| `lane` | one collection's pipeline: batches, snapshots and checkpoints |
| `position` | the exactly-once protocol that a lane follows, without I/O |

| Around it | |
| --- | --- |
| `cluster`, `raft` | which instance publishes which collection |
| `mongo`, `nats` | the drivers; `nats.writers` and `nats.markers` are the protocol's writing half |
| `nats_login` | URLs, credentials and TLS for NATS; the Postgres sink shares this package |
| `service`, `workers` | `mnc serve`, and what it knows about consumers |
| `commands` | the command line |
| `config`, `telemetry` | settings; logs, metrics, traces and `/status` |
| `support` | small helpers |

The modules beside these packages are their common vocabulary: `model` and `resume_token` have the
types, `lifecycle` a lane's states, and `errors` and `problems` what can go wrong. `health_check` is
the image's probe. Imports only point downwards through the layers in pyproject.toml.
"""

__version__ = "0.10.0"
