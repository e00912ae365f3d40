"""The command `mnc-postgres`, which replicates MongoDB collections to Postgres tables.

Changes flow from `mnc_client.changes` through `plan`, which reduces a batch to its net effect, to
`table`, which writes that effect and the position in one transaction. `sink` runs this for one
collection through every outage, `verify` replays the stream to check the result, and `command` has
the options, the connection to NATS and the signals.

These modules are not a public API.
"""
