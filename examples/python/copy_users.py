"""Watch the key-value bucket `users`, and keep its documents in a JSON file."""

import asyncio
import json
import os
import sys
from contextlib import suppress

import nats

# In a checkout, the client needs no installation.
sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../../clients/python"))
from mnc_client import ChangesLostError, follow, read


async def copy(jetstream, path):
    documents = {}
    async for messages, _ in follow(jetstream, "KV_users"):
        for message in messages:
            key = message.subject.removeprefix("$KV.users.")
            if "KV-Operation" in (message.headers or {}):  # a delete marker
                documents.pop(key, None)
            else:
                documents[key] = json.loads(await read(jetstream, message.data))
        if messages and messages[-1].metadata.num_pending:
            continue  # write the file only after catching up
        with open(f"{path}.new", "w") as file:
            json.dump(documents, file)
        os.replace(f"{path}.new", path)


async def main(url, path):
    jetstream = (await nats.connect(url, max_reconnect_attempts=-1, ping_interval=8)).jetstream()
    while True:
        with suppress(ChangesLostError):  # the bucket was recreated: start over
            await copy(jetstream, path)


if len(sys.argv) != 3:
    sys.exit("usage: copy_users.py NATS_URL FILE")
asyncio.run(main(*sys.argv[1:]))
