"""Measure what each form of a message costs the connector.

    python -m bench.forms [--events 30000] [--rounds 5] [--together]

In each round, fresh servers get a backlog of orders, and one connector after the other publishes
it, each in another form and to a stream of its own. Then the same is done with a backlog of updates
and the settings that filter them, and with documents that are too large for a message, whose
payloads go to the object store. No filter drops an event, which would only save the connector work.

The speed of a core changes by the minute on shared machines, so compare the ratios. They are to the
change events of the same round, and each round begins with another form. A single ratio can still
be off by half. With `--together`, the connectors of a backlog run at once, and so meet the same
speed; but the column for mongod then includes its work for all of them.
"""

from __future__ import annotations

import hashlib
import time
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from threading import Lock
from typing import TypeVar

import click
from bson.json_util import dumps
from tests.support.connector import ConnectorProcess

from bench.backlog import drain, insert, store_positions
from bench.documents import Make, bundle, order
from bench.figures import per_event_us, print_table
from bench.servers import fresh_servers

_COLLECTION = "orders"

_FIELD = "customer.email"

_FORMS: Mapping[str, Mapping[str, str]] = {
    "change event": {},
    "without a field": {"MONGO_EXCLUDE_FIELDS": _FIELD},
    "with an allow-list": {"MONGO_INCLUDE_FIELDS": "customer.name,status,createdAt,items"},
    "with a masked field": {"MONGO_MASK_FIELDS": f"{_FIELD}:redact"},
    "with a hashed field": {"MONGO_MASK_FIELDS": f"{_FIELD}:hash", "MONGO_MASK_KEY": 16 * "x"},
    "with a query": {
        "MONGO_QUERY": '{"deleted": {"$ne": true}}',
        "MONGO_FULL_DOCUMENT": "updateLookup",
    },
    "with ignored updates": {"MONGO_IGNORE_UPDATES_OF": "lastSeen,updatedAt,__v"},
    "with CloudEvents headers": {"NATS_CLOUDEVENTS": "true"},
    "with two header fields": {"NATS_HEADER_FIELDS": f"status,{_FIELD}"},
    "with partitions by a field": {
        "NATS_SUBJECT": f"{{stream}}.{{collection}}.{{operation}}.{{partition:8:{_FIELD}}}",
        "MONGO_WATCH_OPERATIONS": "insert",
    },
    "one field": {"NATS_PAYLOAD": "field:items"},
    "plain document": {"NATS_PAYLOAD": "document"},
    "plain document without a field": {"NATS_PAYLOAD": "document", "MONGO_EXCLUDE_FIELDS": _FIELD},
    "Debezium's envelope": {"NATS_PAYLOAD": "debezium"},
}
"""The settings of each form. The first is what the others are compared with."""

_UPDATE_FORMS: Mapping[str, Mapping[str, str]] = {
    **{it: _FORMS[it] for it in ("change event", "with a query", "with ignored updates")},
    "with watched updates": {"MONGO_WATCH_UPDATES_OF": "status,items.price"},
    "with a query that removes all": {
        "MONGO_QUERY": '{"status": {"$ne": "shipped"}}',
        "MONGO_FULL_DOCUMENT": "updateLookup",
    },
}

_LARGE = bundle(1000)
_LARGE_EVENTS = 200
_LARGE_FORMS = {"change event": "max_payload: 8MB", "claim check": ""}
"""The configurations of nats-server. By default, it takes messages of up to a megabyte."""

_HASH = "its SHA-256 alone"

_Form = TypeVar("_Form")

_Cpu = Mapping[str, float]
"""The CPU in µs for an event, by the name of the process."""


@click.command()
@click.option("--events", default=30_000, show_default=True, help="Events in the backlog.")
@click.option("--rounds", default=5, show_default=True, help="The number of rounds.")
@click.option("--together", is_flag=True, help="Publish all forms at once, for steadier ratios.")
def main(*, events: int, rounds: int, together: bool) -> None:
    """Print what an event costs in each form."""
    measured, updated, large = [], [], []
    measure = partial(_measure, events=events, together=together)
    for number in range(1, rounds + 1):
        click.echo(f"round {number} of {rounds} ...", err=True)
        measured.append(measure(_beginning_at(number, _FORMS)))
        updated.append(measure(_beginning_at(number, _UPDATE_FORMS), are_updates=True))
        of_large = {
            form: _measure({form: {}}, _LARGE_EVENTS, _LARGE, nats_config=config)[form]
            for form, config in _beginning_at(number, _LARGE_FORMS).items()
        }
        large.append({**of_large, _HASH: {"connector": _hash_us(), "mongod": 0.0}})
    _print(f"CPU of the connector for each of {events:,} orders", [*_FORMS], measured)
    _print("The same for an update of each order", [*_UPDATE_FORMS], updated)
    title = f"The same for each of {_LARGE_EVENTS} documents over a megabyte"
    _print(title, [*_LARGE_FORMS, _HASH], large)


def _beginning_at(number: int, forms: Mapping[str, _Form]) -> Mapping[str, _Form]:
    """Return forms in another order, which begins with the one at this number."""
    ordered = deque(forms.items())
    ordered.rotate(-number)
    return dict(ordered)


def _print(title: str, forms: Sequence[str], rounds: Sequence[Mapping[str, _Cpu]]) -> None:
    """Print the medians of the rounds, and the ratio to the first form in each round."""
    rows = []
    for form in forms:
        ratios = [each[form]["connector"] / each[forms[0]]["connector"] for each in rounds]
        cpu_us = (median(each[form][it] for each in rounds) for it in ("mongod", "connector"))
        rows.append(
            (
                form,
                *(f"{it:.0f}" for it in cpu_us),
                *(f"{it:.2f}" for it in (median(ratios), *ratios)),
            )
        )
    numbers = [f"round {number}" for number in range(1, len(rounds) + 1)]
    print_table(title, ("form", "mongod µs", "µs", "ratio", *numbers), rows)


def _measure(
    forms: Mapping[str, Mapping[str, str]],
    events: int,
    make: Make = order,
    *,
    nats_config: str = "",
    are_updates: bool = False,
    together: bool = False,
) -> Mapping[str, _Cpu]:
    """Return the CPU for an event of each form."""
    streams = {form: f"form{number}" for number, form in enumerate(forms)}
    with fresh_servers(nats_config=nats_config) as servers:
        if are_updates:
            insert(servers.database, [_COLLECTION], events, make=make)
        for form, stream in streams.items():
            store_positions(servers, [_COLLECTION], stream=stream, **forms[form])
        if are_updates:
            servers.database[_COLLECTION].update_many({}, {"$set": {"status": "shipped"}})
        else:
            insert(servers.database, [_COLLECTION], events, make=make)

        starting = Lock()  # or two connectors could get the same log file

        def start(form: str) -> ConnectorProcess:
            with starting:
                return servers.start([_COLLECTION], NATS_STREAM_NAME=streams[form], **forms[form])

        def publish(form: str) -> _Cpu:
            return drain(servers, partial(start, form), events=events, stream=streams[form]).cpu_us

        with ThreadPoolExecutor(len(forms) if together else 1) as threads:
            return dict(zip(forms, threads.map(publish, forms), strict=True))


def _hash_us() -> float:
    """Return the CPU in µs for the hash that every object in an object store has."""
    payload = dumps(_LARGE(1), separators=(",", ":")).encode()
    began_at = time.process_time()
    for _ in range(_LARGE_EVENTS):
        hashlib.sha256(payload)
    return per_event_us(time.process_time() - began_at, _LARGE_EVENTS)


if __name__ == "__main__":
    main()
