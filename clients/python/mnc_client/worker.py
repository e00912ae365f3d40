"""Share a collection's changes among the replicas of a service."""

from __future__ import annotations

import asyncio
import inspect
import re
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar
from zlib import crc32

from nats.errors import Error
from nats.js import JetStreamContext
from nats.js.errors import APIError

from .change import Change
from .decoding import decode, no_document
from .delivery import NS, Delivery, StreamState
from .errors import ChangesLostError, WorkLostError, log
from .follower import quiet_interval_s
from .names import covers, to_name
from .outage import InterruptionError, Outage
from .publication import (
    Partitions,
    Publication,
    find_publication,
    omits_documents,
    warn_of_unpublished,
)
from .session import CONSUMER_EXISTS, NO_CONSUMER, Session, in_session

_T = TypeVar("_T")


# Each partition has a durable consumer with `max_ack_pending: 1`, from which every replica pulls.
# So JetStream keeps the order, shares the work and times the retries. The first consumer has the
# worker's name, and its configuration fixes the start and the partitions for all replicas.
#
# An event of the whole collection, such as a drop, reaches every partition's consumer, and is a
# barrier: partition 0 handles it once all others have received it, and they wait for that.

_ACK: Final = b"+ACK"
_NAK: Final = b"-NAK"
_MAX_DOUBLINGS: Final = 6
_MAX_ABSENCES: Final = 8
"""A consumer counts as deleted once it is missing so often in a row: a restart can hide it."""


async def work(
    jetstream: JetStreamContext,
    stream: str,
    collection: str,
    name: str,
    handler: Callable[[Change], object],
    *,
    stop: asyncio.Event | None = None,
    from_now: bool = False,
    start_sequence: int = 0,
    retry_delay_s: float = 1,
    max_attempts: int = 0,
    on_give_up: Callable[[Change, BaseException], object] | None = None,
    accept_unreadable: bool = False,
    ack_wait_s: float = 30,
) -> None:
    """Call `handler` at least once for each change, on one of the replicas that use `name`.

        await work(jetstream, "cs", "users", "mailer", send_welcome, from_now=True)

    A document's changes are handled in order, and partitions in parallel. A handler that isn't
    `async` runs in a thread. If it raises, the change is retried after `retry_delay_s`, which
    doubles up to six times. After `max_attempts` (0 is unlimited), the change is skipped if
    `on_give_up` returns; otherwise `work` raises the error, and the change stays. An `unreadable`
    change counts as a failure, unless `accept_unreadable` passes it to the handler.

    `from_now`, `start_sequence` and `ack_wait_s`, after which a crashed replica's change is
    delivered again, only apply when the name is first used.

    After `stop` is set or the call is cancelled, the running handlers finish and are acknowledged;
    a second cancellation interrupts them. Raises ChangesLostError, PermissionDeniedError,
    ValueError for a name that is taken, and NotFoundError for a missing stream. Waits while NATS is
    unavailable.
    """
    if not collection or not callable(handler):
        raise ValueError("a worker needs a collection and a handler")
    if not re.fullmatch("[A-Za-z0-9_-]{1,200}", name):
        raise ValueError(f"{name!r} is not a worker's name: use letters, digits, - and _")
    if from_now and start_sequence:
        raise ValueError("`from_now` and `start_sequence` exclude each other")
    if on_give_up and not max_attempts:
        raise ValueError("`on_give_up` needs `max_attempts`")
    if ack_wait_s < 1 or retry_delay_s <= 0 or min(max_attempts, start_sequence) < 0:
        raise ValueError(
            "`ack_wait_s` must be at least 1, `retry_delay_s` positive, and no number negative"
        )
    start_seq = None if from_now else start_sequence or 1
    worker = _Worker(
        _Group(jetstream, stream, collection, name, start_seq, ack_wait_s),
        handler=handler,
        retry_delay_s=retry_delay_s,
        max_attempts=max_attempts,
        on_give_up=on_give_up,
        accepts_unreadable=accept_unreadable,
    )
    running = asyncio.create_task(worker.run())
    try:
        await _unless(stop or asyncio.Event(), asyncio.wait([running]))
    finally:
        worker.stopping.set()
        await running


async def _unless(event: asyncio.Event, action: Awaitable[_T]) -> _T | None:
    """Return the result of an action, or cancel it and return None once `event` is set."""
    task, waiting = asyncio.ensure_future(action), asyncio.create_task(event.wait())
    try:
        await asyncio.wait([task, waiting], return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
        task.cancel()
    await asyncio.wait([task])
    return None if task.cancelled() else task.result()


def _call_blocking(function: Callable[..., object], *values: object) -> object:
    try:
        return function(*values)
    except StopIteration as error:  # a future that gets this exception never completes
        raise RuntimeError("the handler raised StopIteration") from error


def _fits(event: Delivery, partitions: Partitions) -> bool:
    """Return whether an event was published with these partitions."""
    if partitions.count == 1 or "Nats-Marker-Reason" in event.headers:
        return True
    number = crc32(event.headers.get("Mnc-Id", "").encode()) % partitions.count
    return any(covers(partitions.filter(it), event.message.subject) for it in (number, None))


@dataclass
class _Group:
    """The durable consumers that a worker's replicas share."""

    jetstream: JetStreamContext
    stream: str
    collection: str
    name: str
    start_seq: int | None
    """None for a start from now, until the stream has answered."""
    ack_wait_s: float
    partitions: Partitions = field(init=False)
    """An unpartitioned worker has one partition, whose pattern is the collection's filter."""
    publication: Publication | None = None
    max_age_ns: int = 0

    def consumer(self, number: int) -> str:
        return f"{self.name}-{number}" if number else self.name

    async def info(self, session: Session, number: int) -> dict[str, Any]:
        return await session.ask(f"CONSUMER.INFO.{self.stream}.{self.consumer(number)}", {})

    async def join(self) -> None:
        """Wait for the collection, and create the consumers that don't exist."""
        if not await in_session(self.jetstream, self.stream, self._try_join):
            warn_of_unpublished(self.stream, self.collection)
            while not await self._retry(self._try_join):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(1)

    async def watch(self) -> None:
        """Raise ChangesLostError once the consumers no longer match the collection's subjects."""
        while True:
            await asyncio.sleep(quiet_interval_s())
            await self._retry(self._describe)
            await self._retry(self._check_subjects)

    async def _retry(self, action: Callable[[Session], Awaitable[_T]]) -> _T:
        return await in_session(self.jetstream, self.stream, action, is_stream_known=True)

    async def _describe(self, session: Session) -> StreamState:
        state = await session.stream_state()
        self.start_seq = self.start_seq or state.last_seq + 1
        self.max_age_ns = state.max_age_ns
        if state.keeps_read_messages:  # otherwise reading the marker would remove it
            self.publication = await find_publication(to_name(self.collection), session)
        return state

    async def _try_join(self, session: Session) -> bool:
        state = await self._describe(session)
        if (first := await self._find(session, 0)) is None:
            if (self.start_seq or 0) > state.last_seq + 1:
                raise ValueError(f"the start is beyond the stream's last sequence {state.last_seq}")
            if (partitions := await self._choose_partitions(session, state)) is None:
                return False
            self.partitions = partitions
            first = await self._create(session, 0)
        noted = first.get("metadata") or {}
        self.partitions = Partitions(noted.get("mnc.filter", ""), int(noted.get("mnc.count", 1)))
        self.start_seq = first.get("opt_start_seq", 1)
        self.ack_wait_s = first.get("ack_wait", 0) / NS
        for number in range(self.partitions.count):
            config = await self._find(session, number) or await self._create(session, number)
            is_ours = self._metadata().items() <= (config.get("metadata") or {}).items()
            if not is_ours or config["max_ack_pending"] != 1 or config["max_deliver"] > 0:
                raise ValueError(
                    f"the consumer {self.consumer(number)} exists for another collection or with "
                    "other settings: give the worker another name, or delete that consumer"
                )
        await self._check_subjects(session)
        if first.get("inactive_threshold"):
            log.warning(
                "NATS deletes the progress of the worker %s while no replica runs: remove "
                "inactive_threshold from its consumers and from the stream's consumer_limits",
                self.name,
            )
        return True

    async def _choose_partitions(self, session: Session, state: StreamState) -> Partitions | None:
        """Return the partitions for new consumers, or None if the subjects are still unknown."""
        if (known := self.publication) is None:
            subject = f"{self.stream}.{to_name(self.collection)}.>"
            if state.keeps_read_messages and not await self._sample(session, subject, 1):
                return None
            return Partitions(subject, 1)
        if known.partitions:
            events = await self._sample(session, known.subject, self.start_seq or 1)
            if all(_fits(each, known.partitions) for each in events):
                return known.partitions
        return Partitions(known.subject, 1)

    async def _sample(self, session: Session, subject: str, seq: int) -> list[Delivery]:
        """Return the headers of the first events from `seq` on."""
        leader = (await session.stream_state()).leader
        start = {"deliver_policy": "by_start_sequence", "opt_start_seq": seq}
        consumer = await session.create_consumer(subject, leader, headers_only=True, **start)
        events = await consumer.pull(1) if consumer.pending else []
        await session.release(consumer)
        return events

    async def _check_subjects(self, session: Session) -> None:
        known, own = self.publication, self.partitions
        if known is None:
            return
        if own.count == 1:
            is_same = known.subject == own.pattern
        elif known.partitions:
            is_same = known.partitions == own
        else:  # the partitions were removed, or mnc was rolled back and doesn't name them
            seq = max(known.last_event_seq or 0, self.start_seq or 1)
            is_same = all(_fits(it, own) for it in await self._sample(session, known.subject, seq))
        if not is_same:
            raise self.subjects_changed()

    def subjects_changed(self) -> ChangesLostError:
        return WorkLostError(f"NATS_SUBJECT has changed, so the worker {self.name} misses changes")

    def _metadata(self) -> dict[str, str]:
        return {
            "mnc.worker": self.name,
            "mnc.collection": self.collection,
            "mnc.filter": self.partitions.pattern,
            "mnc.count": str(self.partitions.count),
        }

    async def _find(self, session: Session, number: int) -> dict[str, Any] | None:
        """Return a consumer's configuration, or None if it doesn't exist."""
        try:
            return dict((await self.info(session, number))["config"])
        except APIError as error:
            if error.err_code != NO_CONSUMER:
                raise
            return None

    async def _create(self, session: Session, number: int) -> dict[str, Any]:
        verb = f"CONSUMER.CREATE.{self.stream}.{self.consumer(number)}"
        config: dict[str, object] = {
            "durable_name": self.consumer(number),
            "ack_policy": "explicit",
            "ack_wait": int(self.ack_wait_s * NS),
            "max_ack_pending": 1,
            "metadata": self._metadata(),
        }
        if self.start_seq != 1:
            config |= {"deliver_policy": "by_start_sequence", "opt_start_seq": self.start_seq}
        if self.partitions.count == 1:
            config["filter_subject"] = self.partitions.pattern
            verb += f".{self.partitions.pattern}"
        else:
            config["filter_subjects"] = [self.partitions.filter(it) for it in (number, None)]
        request = {"stream_name": self.stream, "config": config, "action": "create"}
        try:
            return dict((await session.ask(verb, request))["config"])
        except APIError as error:
            if error.err_code != CONSUMER_EXISTS:
                raise
            raise InterruptionError("another replica has created the consumer") from None


@dataclass
class _Worker:
    """One replica. The first error stops all of its partitions gracefully."""

    group: _Group
    handler: Callable[[Change], object]
    retry_delay_s: float
    max_attempts: int
    on_give_up: Callable[[Change, BaseException], object] | None
    accepts_unreadable: bool
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    _error: BaseException | None = None

    async def run(self) -> None:
        group = self.group
        await _unless(self.stopping, group.join())
        if self.stopping.is_set():
            return
        if group.partitions.count == 1 and group.publication and group.publication.partitions:
            log.warning(
                "the worker %s handles one change at a time, because it started before the "
                "present partitions: see docs/workers.md#change-the-partitions",
                group.name,
            )
        self._threads = ThreadPoolExecutor(group.partitions.count)
        jobs = [_Partition(self, number).run() for number in range(group.partitions.count)]
        try:
            await asyncio.gather(*map(self._guard, [*jobs, _unless(self.stopping, group.watch())]))
        finally:
            self._threads.shutdown(wait=False)
        if self._error:
            raise self._error

    async def _guard(self, job: Awaitable[None]) -> None:
        try:
            await job
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        self.stopping.set()

    async def handle(self, delivery: Delivery) -> bytes:
        """Make one attempt, and return the answer for JetStream."""
        decoding = decode(self.group.jetstream, delivery.message)
        is_large = "Mnc-Payload" in delivery.headers
        change = await (_unless(self.stopping, decoding) if is_large else decoding)
        if change is None:
            return _NAK
        if change.action == "none" and change.key and omits_documents(self.group.publication):
            change.action, change.error = "unreadable", no_document()
        unreadable = None if self.accepts_unreadable else change.error
        if (error := unreadable or await self._call(self.handler, change)) is None:
            return _ACK
        log.warning(
            "attempt %d of the worker %s at message %d failed%s",
            change.attempt,
            self.group.name,
            change.sequence,
            "; `accept_unreadable` would pass it to the handler" if unreadable else "",
            exc_info=error,
        )
        if 0 < self.max_attempts <= change.attempt:
            if self.on_give_up:
                error = await self._call(self.on_give_up, change, error)
            if error is None:
                return _ACK
            self._fail(error)
        delay_s = self.retry_delay_s * 2 ** min(change.attempt - 1, _MAX_DOUBLINGS)
        # JetStream counts an expired message as acknowledged, so nobody else would notice.
        if 0 < self.group.max_age_ns <= time.time_ns() + (delay_s + 1) * NS - delivery.stored_ns:
            self._fail(WorkLostError(f"message {delivery.seq} expires before its next attempt"))
        return b'%s {"delay":%d}' % (_NAK, delay_s * NS)

    async def _call(self, function: Callable[..., object], *values: object) -> BaseException | None:
        """Call a function of the user, and return what it raises."""
        try:
            if inspect.iscoroutinefunction(function):
                await function(*values)
            else:  # on the event loop, it would hold up the progress reports
                call = self._threads.submit(_call_blocking, function, *values)
                result = await asyncio.wrap_future(call)
                if inspect.isawaitable(result):
                    await result
        except (Exception, asyncio.CancelledError) as error:
            # A handler that awaits a cancelled task has merely failed.
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            return error
        return None


class _Partition:
    """Pulls, handles and answers one message after the other. An outage repeats only one step."""

    def __init__(self, worker: _Worker, number: int) -> None:
        self._worker, self._group, self._number = worker, worker.group, number
        self._held: Delivery | None = None
        self._answer = b""
        """The answer to the held message; empty until that has been handled."""
        self._owned_until_s = 0.0
        """Until then, JetStream certainly hasn't given the held message to another replica."""
        self._answered_at_s = 0.0
        self._finished = (0, 0)
        """The sequence number and timestamp of the last message that needs no other attempt."""
        self._absences = 0

    async def run(self) -> None:
        group, outage = self._group, Outage(self._group.stream, is_stream_known=True)
        reporting = asyncio.create_task(self._report_progress())
        try:
            while not self._is_done():
                try:
                    async with Session.open(group.jetstream, group.stream, outage) as session:
                        await self._check_consumer(session)
                        while not self._is_done():
                            await self._step(session)
                            outage.end()
                except (InterruptionError, Error) as error:
                    self._owned_until_s = 0
                    await outage.wait(error)
        finally:
            reporting.cancel()

    def _is_done(self) -> bool:
        is_recent = time.monotonic() < self._answered_at_s + self._group.ack_wait_s
        return self._worker.stopping.is_set() and not (self._answer and is_recent)

    async def _report_progress(self) -> None:
        while True:
            await asyncio.sleep(self._group.ack_wait_s / 5)
            if self._held and not self._answer:  # after a NAK, it would replace the delay
                with suppress(Error):
                    await self._held.message.in_progress()

    async def _check_consumer(self, session: Session) -> None:
        try:
            await self._group.info(session, self._number)
        except APIError as error:
            self._absences += error.err_code == NO_CONSUMER
            if self._absences < _MAX_ABSENCES:
                raise
            name = self._group.consumer(self._number)
            raise WorkLostError(f"the consumer {name} or its stream was deleted") from None
        self._absences = 0

    async def _step(self, session: Session) -> None:
        self._held = held = self._held or await self._pull(session)
        if held is None:
            return
        if not self._answer:
            self._answer = await self._process(session, held)
            self._answered_at_s = time.monotonic()
            if self._answer == _ACK:
                self._finished = held.seq, held.stored_ns
        # A late acknowledgement would release the next change while another replica repeats this.
        if time.monotonic() < self._owned_until_s or await self._owns(session, held):
            _, reply = await session.send(held.message.reply, self._answer)
            if reply is None or reply.headers:
                raise InterruptionError("the consumer doesn't answer")
        elif self._answer == _ACK:
            log.warning(
                "message %d of the worker %s may be handled twice: NATS was unreachable, or the "
                "process stalled for longer than the consumer's ack_wait",
                held.seq,
                self._group.name,
            )
        self._held, self._answer = None, b""

    async def _pull(self, session: Session) -> Delivery | None:
        """Wait a second for a message. A shutdown awaits the pull, so that none is stranded."""
        verb = f"CONSUMER.MSG.NEXT.{session.stream}.{self._group.consumer(self._number)}"
        self._owned_until_s = time.monotonic() + self._group.ack_wait_s / 2
        messages, reply = await session.exchange(verb, {"batch": 1, "expires": NS}, wanted=1)
        status = (reply and reply.headers) or {}
        if not messages and status.get("Status") != "408":
            raise InterruptionError(status.get("Description") or "the consumer doesn't answer")
        return Delivery.of(messages[0]) if messages else None

    async def _process(self, session: Session, held: Delivery) -> bytes:
        partitions = self._group.partitions
        if (held.seq, held.stored_ns) == self._finished or "Nats-Marker-Reason" in held.headers:
            return _ACK
        if not _fits(held, partitions):
            raise self._group.subjects_changed()
        if partitions.count > 1 and covers(partitions.filter(None), held.message.subject):
            if not await self._pass_barrier(session, held):
                return _NAK
            if self._number:
                return _ACK
        return await self._worker.handle(held)

    async def _pass_barrier(self, session: Session, held: Delivery) -> bool:
        """Wait for the other partitions. Returns False at a shutdown, or if the message is gone."""
        pause_s = 0.02
        for other in [0] if self._number else range(1, self._group.partitions.count):
            while True:
                info = await self._group.info(session, other)
                is_busy = other == 0 and info["num_ack_pending"] > 0
                if info["delivered"]["stream_seq"] >= held.seq + is_busy:
                    break
                if self._worker.stopping.is_set() or not await self._owns(session, held):
                    return False
                await asyncio.sleep(pause_s := min(2 * pause_s, 1))
        return await self._owns(session, held)

    async def _owns(self, session: Session, held: Delivery) -> bool:
        """Return whether the held message is still pending, and wasn't delivered again."""
        info = await self._group.info(session, self._number)
        is_latest = info["delivered"]["consumer_seq"] == held.consumer_seq
        return bool(is_latest and info["num_ack_pending"])
