"""Keep a table equal to a collection. Usage: copy_table.py NATS_URL POSTGRES_URL [COLLECTION]."""

import asyncio
import os
import sys

import nats
import psycopg

# In a checkout, the client needs no installation.
sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../../clients/python"))
from mnc_client import ChangesLostError, follow, read

STREAM = os.environ.get("NATS_STREAM_NAME") or "cs"
NAME = sys.argv[3] if len(sys.argv) > 3 else "users"  # as in subjects
TABLE, PROGRESS = f'"{NAME}"'.replace("%", "_"), f'"{NAME}_progress"'.replace("%", "_")
TABLES = f"""select pg_advisory_lock(hashtext('copy {NAME}'));
create table if not exists {TABLE} (id text primary key, document json not null, seq bigint);
create table if not exists {PROGRESS} (position text not null, snapshot bigint not null);
insert into {PROGRESS} select '', 0 where not exists (select from {PROGRESS})"""
UPSERT = f"""insert into {TABLE} values (%s, %s, %s)
on conflict (id) do update set document = excluded.document, seq = excluded.seq"""
RESET = f"update {TABLE} set seq = 0; update {PROGRESS} set position = '', snapshot = 0"


async def apply(jetstream, db, message):
    _, _, operation, key = message.subject.split(".")
    seq = message.metadata.sequence.stream
    if operation in ("drop", "rename", "dropDatabase"):
        db.execute(f"delete from {TABLE}")
    elif operation == "snapshotBegin":
        db.execute(f"update {PROGRESS} set snapshot = %s", [seq])
    elif operation == "snapshotEnd":  # what it didn't have is gone
        db.execute(f"delete from {TABLE} where seq < (select snapshot from {PROGRESS})")
    elif document := await read(jetstream, message.data):
        db.execute(UPSERT, [key, document.decode(), seq])
    else:
        db.execute(f"delete from {TABLE} where id = %s", [key])


async def main(nats_url, postgres_url):
    jetstream = (await nats.connect(nats_url, max_reconnect_attempts=-1)).jetstream()
    db = psycopg.connect(postgres_url, autocommit=True)
    db.execute(TABLES)  # waits while another copier runs
    while True:
        (stored,) = db.execute(f"select position from {PROGRESS}").fetchone()
        try:
            async for messages, position in follow(jetstream, STREAM, f"{STREAM}.{NAME}.>", stored):
                with db.transaction():
                    for message in messages:
                        await apply(jetstream, db, message)
                    db.execute(f"update {PROGRESS} set position = %s", [position])
        except ChangesLostError as error:
            print(f"{error}: run `mnc snapshot {NAME}`", file=sys.stderr)
            db.execute(RESET)


if len(sys.argv) not in (3, 4):
    sys.exit(__doc__)
asyncio.run(main(*sys.argv[1:3]))
