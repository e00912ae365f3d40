"""The command `mnc-postgres`, which replicates MongoDB collections to Postgres tables.

Changes flow from `mnc_client.changes` through `plan`, which reduces a batch to its net effect, to
`table`, which writes that effect and the position in one transaction.

    command, options        the command line, signals and exit codes
    service, selection      which collections have a sink, and what happens when one stops
    sink, read_ahead        one collection's loop, through every outage
    freshness               up to which time in MongoDB a table is current
    status, http_server     the log, `/readyz` and `/metrics`
    table, rows, set_aside  writing a batch, and keeping the changes that Postgres rejects
    documents, arrays       the fast way from a message to a statement's parameters
    unchanged               the rows that a snapshot doesn't have to write
    staging                 the documents of a replaced collection, until all have arrived
    progress_row            whether to trust a table
    sentinel_keys           whether a table was truncated
    source, owner           a table's collection, and whether the table is another's
    schema, legacy          finding, creating and upgrading the tables
    verify                  `--verify`
    views                   `--view-schema`
    pool, nats_connection   the connections; `mnc_nats_login` has what is shared with mnc
    environment             their settings, from variables, secret files and NATS_CONTEXT
    urls                    the URL of Postgres, in which a password may lack its percent-encoding
    liveness, name_lookup   the deadlines for a silent Postgres, and for DNS
    errors                  what each error means, and what to do about it

These modules are not a public API.
"""
