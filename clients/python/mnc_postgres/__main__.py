"""Run `mnc-postgres` as `python -m mnc_postgres`."""

from mnc_postgres.command import main

main()
