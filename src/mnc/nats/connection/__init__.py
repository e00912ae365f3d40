"""The connection to NATS, and requests to JetStream over it. asyncio is confined to this package.

| Module | Contents |
| --- | --- |
| `session` | the connection as the rest of `mnc` sees it, which survives reconnects |
| `client_keeper` | the session's client: connecting, pinging and replacing it |
| `violations` | the permissions that the server has denied |
| `stream_api` | requests to JetStream's API about one stream |
| `failures` | the errors of nats-py and JetStream, translated into `mnc.errors` |
| `optional_requests` | when a denied optional request or subscription is tried again |
| `security` | authentication and TLS, by the rules in `mnc.nats_login` |
| `subscriptions` | subscriptions, and requests that wait for an answer |
| `names` | name lookups that can be cancelled |
| `liveness` | whether a connection is slow or dead |
| `hub_limit` | the message size that the hub behind a leaf node allows |
| `wire_format` | NATS's wire protocol, and the subjects of JetStream's API |
| `client` | nats-py's client, with workarounds that override its private methods |
| `transports` | how that client reads and writes TCP connections and WebSockets |
| `newer_pythons` | trio-asyncio, with the patches for Python 3.14 and newer |
"""
