"""Forward mnc's notices to a chat webhook.

Usage: tell_chat.py URL WEBHOOK
"""

import asyncio
import json
import sys
from urllib.request import Request, urlopen

import nats


def post(webhook, text):
    body = json.dumps({"text": text}).encode()
    urlopen(Request(webhook, body, {"Content-Type": "application/json"}), timeout=10).close()


async def main(url, webhook):
    jetstream = (await nats.connect(url, max_reconnect_attempts=-1, ping_interval=8)).jetstream()
    notices = await jetstream.pull_subscribe("", durable="chat", stream="cs_notices")
    while True:
        try:
            found = await notices.fetch(50, timeout=5)
        except nats.errors.TimeoutError:
            continue
        if not found:
            continue  # the pull request expired on the server
        texts = [json.loads(notice.data)["text"] for notice in found]
        await asyncio.to_thread(post, webhook, "\n".join(texts))
        for notice in found:
            await notice.ack()


if len(sys.argv) != 3:
    sys.exit(__doc__)
asyncio.run(main(*sys.argv[1:]))
