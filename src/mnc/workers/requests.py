"""Change a worker's consumers. Only commands do that, so the service needs no permission for it.

All functions raise NatsError.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

from mnc.errors import NatsError, NatsRefusedError
from mnc.json_text import to_json
from mnc.nats.connection.failures import error_code, parse_reply, raise_error
from mnc.nats.connection.stream_api import ANSWER_TIMEOUT_S, StreamApi
from mnc.nats.read.durable_consumers import ConsumerLister, ListedConsumer
from mnc.workers.layout import is_worker, worker_name

_NO_CONSUMER: Final = 10014
_ATTEMPTS: Final = 3


async def skip(api: StreamApi, consumer: ListedConsumer, stream_seq: int) -> None:
    """End the deliveries of a consumer's oldest unacknowledged message."""

    async def is_still_held() -> bool:
        listed, silent = await ConsumerLister(api).all()
        seen = consumer.name, consumer.created, consumer.acknowledged
        return consumer.name in silent or seen in {
            (it.name, it.created, it.acknowledged) for it in listed
        }

    if not await is_still_held():
        raise NatsRefusedError(
            f"{consumer.name} has moved on from the change that you wanted to skip, so nothing "
            "was skipped"
        )
    subject = f"$JS.ACK.{api.stream}.{consumer.name}.1.{stream_seq}.{consumer.acknowledged + 1}.0.0"
    await api.session.request(subject, b"+TERM", timeout_s=ANSWER_TIMEOUT_S, ends_if_denied=True)
    # NATS also confirms the request for a message that wasn't pending.
    for _ in range(_ATTEMPTS):
        if not await is_still_held():
            return
        await trio.sleep(1)
    raise NatsRefusedError(
        f"NATS confirmed the request to skip message {stream_seq}, but {consumer.name} has not "
        "moved past that message",
        remedy="check the worker again with `mnc workers show`",
    )


async def remove(api: StreamApi, consumers: Sequence[ListedConsumer]) -> None:
    """Delete consumers, the first one first: replicas would recreate the others beside it."""
    for name in sorted(it.name for it in consumers):
        await _ask(api, "DELETE", name)


async def replace(
    api: StreamApi, old: Sequence[ListedConsumer], configs: Sequence[Mapping[str, Any]]
) -> None:
    """Replace a stopped worker's consumers, one at a time, because NATS can't move one back.

    Cancellation: waits until all are replaced.
    """
    name, new_names = worker_name(old[0]), {it["name"] for it in configs}
    seen = {it.name: it.deliveries for it in old}
    for it in (await ConsumerLister(api).all())[0]:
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
        await remove(api, [it for it in old if it.name not in new_names])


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
