"""Replicate a collection to Postgres. Usage: copy_table.py NATS_URL POSTGRES_URL [COLLECTION].

This runs `mnc-postgres`, but only warns, instead of exiting, if mnc's settings could leave the
table out of sync.
"""

import os
import sys
from urllib.parse import unquote

# In a checkout, the client needs no installation.
sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../../clients/python"))
from mnc_postgres.command import main

if len(sys.argv) not in (3, 4):
    sys.exit(__doc__)
collection = unquote(sys.argv[3]) if len(sys.argv) > 3 else "users"  # encoded as in subjects
main(
    [f"--nats-url={sys.argv[1]}", f"--postgres-url={sys.argv[2]}", "--", collection],
    {"NATS_STREAM_NAME": os.environ.get("NATS_STREAM_NAME", "")},
    strict=False,
)
