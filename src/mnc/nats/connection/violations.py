"""The permission violations that nats-server has reported, and the requests that they explain."""

from collections.abc import (
    Callable,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import contextmanager

import nats.errors
import structlog
import trio

from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsError, NatsRefusedError
from mnc.nats.connection.wire_format import ApiSubjects
from mnc.support.formatting import format_names

_VIOLATION = "nats: Permissions Violation for "

_SHOWN_TOKENS = {
    "$JS.API.CONSUMER.MSG.NEXT.": 6,
    "$JS.API.CONSUMER.": 5,
    "$JS.API.": 6,
    "$JS.EVENT.": 7,
    "$KV.": 2,
    "": 3,
}
"""How many tokens of a denied subject are shown, by the subject's prefix.

The tokens up to the stream, the bucket or the operation are shown. The rest is the random name of a
consumer, or may contain a document's id. NATS_SUBJECT can put the id anywhere, so the subjects of
events are masked first.
"""


class PermissionViolations:
    """Records the permission violations that the server has reported.

    If a user may not publish a message, JetStream never sees the message, and so sends no answer,
    or reports an incomplete batch. The server reports the violation separately, without naming the
    request. So the violations are kept here, to explain the error when the request fails.
    """

    def __init__(
        self, inbox_prefix: str, api: ApiSubjects, streams: Mapping[str, StreamSubjects]
    ) -> None:
        """`streams` are the event streams by name. The caller may add more to the mapping."""
        self._api = api
        self._streams = streams
        self._answers = f"{inbox_prefix}.>"
        self._denied_at_s: dict[str, float] = {}
        """When each permission was last denied, keyed by the result of `_permission_for`."""

    @property
    def includes_answers(self) -> bool:
        """Whether the user may not receive answers, so that every request fails."""
        return self._answers in self._denied_at_s

    def subject_of(self, error: Exception) -> str | None:
        """Return the missing permission, or None if `error` isn't a permission violation."""
        said = str(error)
        if type(error) is not nats.errors.Error or not said.startswith(_VIOLATION):
            return None
        subject = said.partition('"')[2].partition('"')[0]
        is_answer = subject.startswith(self._answers.removesuffix(">"))
        return self._answers if is_answer else self._permission_for(subject)

    def last_at_s(self, subject: str) -> float | None:
        """Return when publishing to `subject` was last denied, or None."""
        return self._denied_at_s.get(self._permission_for(self._api.sent(subject)))

    def add(self, denied: str, *, now_s: float) -> bool:
        """Record a denied subject from `subject_of`; return whether it is new."""
        is_new = denied not in self._denied_at_s
        self._denied_at_s[denied] = now_s
        return is_new

    def clear(self) -> None:
        """Remove all violations, because a new connection may have other permissions."""
        self._denied_at_s.clear()

    def take(self, subjects: Iterable[str]) -> NatsRefusedError | None:
        """Return the error that explains why messages to `subjects` had no effect, or None.

        The violations of these subjects are cleared, because the permission may have been granted
        by the next attempt.
        """
        if self.includes_answers:
            return NatsRefusedError(
                f"NATS denies subscribing to {self._answers}",
                remedy="grant this permission to the user that mnc logs in as, or set "
                "NATS_INBOX_PREFIX to a permitted prefix",
            )
        denied = sorted(
            self._denied_at_s.keys() & set(map(self._permission_for, map(self._api.sent, subjects)))
        )
        for subject in denied:
            del self._denied_at_s[subject]
        if not denied:
            return None
        return NatsRefusedError(
            f"NATS denies publishing to {format_names(denied)}",
            remedy="grant this permission to the user that mnc logs in as",
        )

    def _permission_for(self, sent: str) -> str:
        """Return the permission that publishing to `sent` needs, with document ids masked."""
        meant = self._api.meant(sent)
        count = next(n for prefix, n in _SHOWN_TOKENS.items() if meant.startswith(prefix))
        stream = self._streams.get(meant.partition(".")[0])
        tokens = (meant if stream is None else stream.masked(meant)).split(".")
        shown = ".".join(tokens if len(tokens) <= count else [*tokens[:count], ">"])
        return shown if meant == sent else self._api.sent(shown)


class Denials:
    """What NATS has denied a session on its current connection."""

    def __init__(self, inbox_prefix: str, api: ApiSubjects, reconnect: Callable[[], None]) -> None:
        self.event_subjects: dict[str, StreamSubjects] = {}
        """The event subjects of each stream, which are needed to mask document ids in errors."""
        self.violations = PermissionViolations(inbox_prefix, api, self.event_subjects)
        self._api = api
        self._reconnect = reconnect
        self._optional = list[str]()
        """The subjects of the requests within `expected`."""

    def note(self, error: Exception) -> str | None:
        """Record and log a violation; return its permission, or None for any other error."""
        denied = self.violations.subject_of(error)
        if denied is not None:
            is_new = self.violations.add(denied, now_s=trio.current_time())
            if is_new and denied not in self._optional:
                structlog.get_logger().warning("nats.permission_denied", subject=denied)
        return denied

    def explain(self, subjects: Iterable[str]) -> NatsError | None:
        """Return the missing permission that explains why messages to `subjects` had no effect.

        Call it if there was no answer, or if a batch was incomplete. Returns None if the server
        has reported no violation.
        """
        if self.violations.includes_answers:
            self._reconnect()  # a new client subscribes again; the permission may be there now
        return self.violations.take(subjects)

    @contextmanager
    def expected(self, subject: str) -> Iterator[None]:
        """Within this block, don't log a permission violation for an optional subject."""
        self._optional.append(sent := self._api.sent(subject))
        try:
            yield
        finally:
            self._optional.remove(sent)

    def include(self, subject: str, *, within_s: float) -> bool:
        """Return whether the server has denied a subject in the last `within_s` seconds.

        Only the leading tokens of the subject are compared; see `_SHOWN_TOKENS`.
        """
        denied_at_s = self.violations.last_at_s(subject)
        return denied_at_s is not None and trio.current_time() - denied_at_s <= within_s
