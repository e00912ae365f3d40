"""Consume `orders` with several parallel workers, keeping each document's changes in order.

Usage: share_orders.py URL WORKER WORKERS        WORKER is a number from 0 to WORKERS - 1
"""

import asyncio
import os
import sys

import nats
from nats.js.api import ConsumerConfig

# In a checkout, the client needs no installation.
sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../../clients/python"))
from mnc_client import read

PARTITIONS = 8  # as in NATS_SUBJECT


async def apply(message, payload):
    print(message.subject, message.headers["Nats-Msg-Id"], len(payload), flush=True)


async def work(jetstream, partition):
    name = f"orders-{partition}"
    changes = await jetstream.pull_subscribe(
        "",
        durable=name,
        stream="cs",
        config=ConsumerConfig(
            filter_subjects=[f"cs.orders.{partition}.>", "cs.orders.k:null.>"],
            max_ack_pending=1,  # one change at a time preserves the order
            ack_wait=10,
        ),
    )
    while True:
        try:
            for message in await changes.fetch(1, timeout=60):
                await apply(message, await read(jetstream, message.data))
                await message.ack()
        except nats.errors.TimeoutError:
            pass  # nothing has changed for a minute


async def main(url, worker, workers):
    jetstream = (await nats.connect(url)).jetstream()
    mine = range(int(worker), PARTITIONS, int(workers))
    await asyncio.gather(*(work(jetstream, partition) for partition in mine))


if len(sys.argv) != 4:
    sys.exit(__doc__)
asyncio.run(main(*sys.argv[1:]))
