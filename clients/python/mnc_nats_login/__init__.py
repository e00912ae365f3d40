"""How the connector and the Postgres sink reach NATS and log in.

The sink imports this package as `mnc_nats_login`, and the connector as `mnc.nats_login`, through a
symbolic link. Each wheel contains its own copy, so neither depends on the other. The modules
therefore import each other by relative names, and nothing of either program. They are not a public
API.

| Module | Contents |
| --- | --- |
| `urls` | the servers and the credentials in NATS_SERVER_URL |
| `context` | the settings in a context of the `nats` command |
| `files` | reading files that may contain secrets |
| `nkeys` | nkey seeds and .creds files |
| `credentials`, `tls` | nats-py's options for the login and for TLS |
| `reconnecting` | workarounds for nats-py's reconnection |
| `websocket` | the transport for servers behind a proxy that passes only HTTP |
| `errors` | `SettingError`, which each program translates into its own error |
"""
