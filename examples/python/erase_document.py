"""Erase a document's history from the stream: its events, dead letters and large payloads.

Usage: mnc tail --from start --until-now --collection users --id 42 --json | erase_document.py URL

NATS overwrites each message on its disk. The script is safe to rerun after an interruption.
"""

import asyncio
import base64
import json
import os
import sys
from collections import defaultdict

import nats
from nats.js.errors import NotFoundError

STREAM = os.environ.get("NATS_STREAM_NAME") or "cs"
OTHER_STREAM = f"these events aren't from stream {STREAM}; export NATS_STREAM_NAME and try again"
STREAM_NOT_FOUND = 10059


async def subjects_by_message_id(client, stream):
    """Return the subjects of the chunks and the metadata in a payload bucket, by message id.

    An event can have several objects, because each instance that tried to publish it stores one.
    """
    found, offset = defaultdict(list), 0
    while True:
        query = json.dumps({"subjects_filter": ">", "offset": offset}).encode()
        reply = await client.request(f"$JS.API.STREAM.INFO.{stream}", query, timeout=30)
        info = json.loads(reply.data)
        if "error" in info and info["error"]["code"] != 404:  # 404: the bucket was deleted
            sys.exit(info["error"]["description"])
        subjects = info.get("state", {}).get("subjects")
        if not subjects:
            return found
        offset += len(subjects)
        for subject in subjects:
            _, _, kind, token = subject.split(".", 3)
            is_chunk = kind == "C"
            name = token.partition("-")[0] if is_chunk else base64.urlsafe_b64decode(token).decode()
            # An object's name is a message id, with or without `:` and the id of its writer.
            found[name].append(subject)
            found[name.rpartition(":")[0]].append(subject)


async def erase_subject(jetstream, stream, subject):
    while (await jetstream.stream_info(stream, subjects_filter=subject)).state.subjects:
        message = await jetstream.get_last_msg(stream, subject)
        await jetstream.delete_msg(stream, message.seq)


async def main(url, events):
    client = await nats.connect(url.split(","))
    jetstream = client.jetstream()
    payloads, erased = None, 0
    for event in events:
        try:
            message = await jetstream.get_msg(STREAM, event["seq"])
        except NotFoundError as error:
            if error.err_code == STREAM_NOT_FOUND:
                sys.exit(OTHER_STREAM)
            continue  # it has just expired
        if message.subject != event["subject"]:
            sys.exit(OTHER_STREAM)
        if "Mnc-Payload" in (message.headers or {}):
            stream = f"OBJ_{json.loads(message.data)['payload']['bucket']}"
            payloads = payloads or await subjects_by_message_id(client, stream)
            for subject in payloads[message.headers["Nats-Msg-Id"]]:
                await erase_subject(jetstream, stream, subject)
        await jetstream.delete_msg(STREAM, event["seq"])
        erased += 1
    await client.close()
    print(f"erased {erased} messages")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: erase_document.py URL, with the output of `mnc tail --json` as its input")
    asyncio.run(main(sys.argv[1], [json.loads(line) for line in sys.stdin]))
