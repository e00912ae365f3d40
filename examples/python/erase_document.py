"""Erase a document's history from the stream: its events, dead letters and large payloads.

Usage: mnc tail --from start --until-now --collection users --id 42 --json | erase_document.py URL

NATS overwrites each message on its disk. The script is safe to rerun after an interruption.
"""

import asyncio
import base64
import json
import os
import sys

import nats
from nats.js.errors import NotFoundError

STREAM = os.environ.get("NATS_STREAM_NAME") or "cs"


async def erase_payload(jetstream, bucket, name):
    """Erase an object's chunks, and only then its metadata, which is needed to find them."""
    stream = f"OBJ_{bucket}"
    description = f"$O.{bucket}.M.{base64.urlsafe_b64encode(name.encode()).decode()}"
    try:
        meta = await jetstream.get_last_msg(stream, description)
    except NotFoundError:
        return  # it has expired, or an earlier run has erased it
    chunks = f"$O.{bucket}.C.{json.loads(meta.data)['nuid']}"
    while (await jetstream.stream_info(stream, subjects_filter=chunks)).state.subjects:
        chunk = await jetstream.get_last_msg(stream, chunks)
        await jetstream.delete_msg(stream, chunk.seq)
    await jetstream.delete_msg(stream, meta.seq)


async def main(url, sequences):
    client = await nats.connect(url)
    jetstream = client.jetstream()
    for sequence in sequences:
        try:
            message = await jetstream.get_msg(STREAM, sequence)
        except NotFoundError:
            continue  # it has just expired
        if "Mnc-Payload" in (message.headers or {}):
            reference = json.loads(message.data)["payload"]
            await erase_payload(jetstream, reference["bucket"], reference["object"])
        await jetstream.delete_msg(STREAM, sequence)
    await client.close()
    print(f"erased {len(sequences)} messages")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: erase_document.py URL, with the output of `mnc tail --json` as its input")
    asyncio.run(main(sys.argv[1], [json.loads(line)["seq"] for line in sys.stdin]))
