"""The NATS driver: publishes to JetStream, and reads from it. It uses nats-py.

Each part imports only those below it.

| Part | Contents |
| --- | --- |
| `stream` | `JetStream`, through which lanes use one stream of events |
| `removal` | removing dead letters without disturbing consumers |
| `writers` | storing a collection's batches, in any publishing mode |
| `buckets` | key-value buckets, and large payloads |
| `markers` | finding a collection's position, and maintaining its marker |
| `read` | looking up and following messages |
| `setup` | creating and updating streams, and choosing the publishing mode |
| `connection` | the session, authentication, requests to JetStream, and errors |
| `config` | pure rules for the configuration of streams and buckets |
"""
