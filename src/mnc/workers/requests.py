"""Change a worker's consumers. Only commands do that, so the service needs no permission for it.

All functions raise NatsError.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

import trio

from mnc.errors import NatsError, NatsRefusedError, NatsUnavailableError
from mnc.formatting import format_names
from mnc.json_text import to_json
from mnc.nats.connection.failures import error_code, parse_reply, raise_error
from mnc.nats.connection.stream_api import ANSWER_TIMEOUT_S, StreamApi
from mnc.nats.read.durable_consumers import ConsumerLister, ListedConsumer
from mnc.workers.layout import is_worker, possible_workers, worker_name
from mnc.workers.skipping import not_held_error

_NO_CONSUMER: Final = 10014
_ATTEMPTS: Final = 3


async def skip(api: StreamApi, name: str, changes: Mapping[int, ListedConsumer]) -> None:
    """End the deliveries of a worker's messages, given by sequence number with their consumers."""
    before = await _list_for(api, name)
    for seq, consumer in changes.items():
        now = before.get(consumer.name)
        if not (now and now.created == consumer.created and now.may_hold(seq)):
            raise not_held_error(name, seq)
    for seq, consumer in changes.items():
        delivery = before[consumer.name].acknowledged + 1
        subject = f"$JS.ACK.{api.stream}.{consumer.name}.1.{seq}.{delivery}.0.0"
        await api.session.request(
            subject, b"+TERM", timeout_s=ANSWER_TIMEOUT_S, ends_if_denied=True
        )
    # NATS also confirms the request for a message that wasn't pending.
    counters = attrgetter("done_seq", "unacknowledged", "delivered_seq")
    names = {it.name for it in changes.values()}
    for _ in range(_ATTEMPTS):
        after = await _list_for(api, name)
        if all(counters(after[it]) != counters(before[it]) for it in names & after.keys()):
            return
        await trio.sleep(1)
    raise NatsRefusedError(
        f"NATS confirmed the request, but a consumer of {name} holds as many changes as before, so "
        "the change may already have been handled or skipped",
        remedy="check the worker again with `mnc workers show`",
    )


async def _list_for(api: StreamApi, name: str) -> Mapping[str, ListedConsumer]:
    listed, silent = await ConsumerLister(api).all()
    require_answers(name, silent)
    return {it.name: it for it in listed}


def require_answers(name: str, silent: Sequence[str]) -> None:
    """Raise NatsUnavailableError if one of the `silent` consumers may belong to this worker."""
    if own := [it for it in silent if name in possible_workers(it)]:
        raise silence_error(own)


def silence_error(names: Sequence[str]) -> NatsUnavailableError:
    """Return the error for consumers that a listing lacks."""
    return NatsUnavailableError(
        f"these consumers don't answer: {format_names(names)}",
        remedy="start the missing NATS servers",
    )


async def remove(api: StreamApi, names: Iterable[str]) -> None:
    """Delete consumers, the first one first: replicas would recreate the others beside it."""
    for name in sorted(names):
        await _ask(api, "DELETE", name)


async def replace(
    api: StreamApi, old: Sequence[ListedConsumer], configs: Sequence[Mapping[str, Any]]
) -> None:
    """Replace a stopped worker's consumers, one at a time, because NATS can't move one back.

    Cancellation: waits until all are replaced.
    """
    name, new_names = worker_name(old[0]), {it["name"] for it in configs}
    seen = {it.name: it.deliveries for it in old}
    listed = await _list_for(api, name)
    for it in listed.values():
        if it.name in seen and (it.has_receiver or it.deliveries != seen[it.name]):
            raise running_error(name)
        if it.name in new_names and it.name not in seen:
            raise NatsRefusedError(
                f"a partition of {name} needs the consumer name {it.name}, which another consumer "
                "already has"
            )
    # This changes nothing, but fails before the first deletion if a permission is missing.
    await _ask(api, "CREATE", old[0].name, old[0].config)
    with trio.CancelScope(shield=True):
        obsolete = {*seen}
        if is_worker(old[0]) and (second := f"{name}-1") not in listed:
            # If this process is killed while the first consumer is missing, the second one keeps
            # the position, and keeps replicas from starting as a new worker.
            spare = {**configs[:2][-1], "name": second, "durable_name": second}
            with suppress(NatsRefusedError):  # the stream may have no room for it
                await _ask(api, "DELETE", second)  # a check of the permission
                await _ask(api, "CREATE", second, spare)
                obsolete.add(second)
        for config in configs:
            await _ask(api, "DELETE", config["name"])
            try:
                await _ask(api, "CREATE", config["name"], config)
            except NatsError as error:
                how = "the worker's `start_sequence`" if is_worker(old[0]) else "its start sequence"
                raise NatsRefusedError(
                    f"the consumer {config['name']} was deleted to change its position, but could "
                    f"not be created again: {error.message}",
                    remedy=f"repeat the command; if {name} no longer exists, create it with "
                    f"{config['opt_start_seq']} as {how}",
                ) from error
        await remove(api, obsolete - new_names)


def running_error(name: str) -> NatsRefusedError:
    """Return the error for a worker whose replicas would interfere with a command."""
    return NatsRefusedError(
        f"{name} is running, but this command needs a stopped worker",
        remedy="stop all of the worker's processes, and try again",
    )


async def _ask(
    api: StreamApi, verb: str, name: str, config: Mapping[str, Any] | None = None
) -> None:
    subject = f"$JS.API.CONSUMER.{verb}.{api.stream}.{name}"
    body = b"" if config is None else to_json({"stream_name": api.stream, "config": config})
    for attempts_left in reversed(range(_ATTEMPTS)):
        try:
            answer = await api.session.request(
                subject, body, timeout_s=ANSWER_TIMEOUT_S, ends_if_denied=True
            )
            if error_code(reply := parse_reply(answer.data)) != _NO_CONSUMER:
                raise_error(reply, stream=api.stream)
        except NatsError as error:
            if not (attempts_left and error.is_transient):
                raise
            await trio.sleep(1)
        else:
            return
