"""Sends the requests of `mnc check` to NATS, and tells a denied one from one that took too long.

NATS doesn't answer a request that the user lacks the permission for, so such a request takes until
the deadline. Requests are therefore sent concurrently.
"""

from collections.abc import Sequence
from typing import Any, Final

import trio

from mnc.commands.check.deadline import Omissions
from mnc.commands.check.finding import Check
from mnc.errors import NatsError, NatsRefusedError, OutcomeUnknownError
from mnc.nats.config.permissions import USER_INFO
from mnc.nats.connection.failures import parse_reply, raise_error
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.subscriptions import Msg
from mnc.support.concurrency.fan_out import for_each
from mnc.support.json_text import from_json

Answer = dict[str, Any]

_ANSWER_MIN_S: Final = 0.5
"""The minimum timeout of a request, even if connecting has used up the deadline."""


class Requests:
    """The requests of one run of the command, for all streams."""

    def __init__(self, session: NatsSession, omissions: Omissions, *, deadline: float) -> None:
        self._session = session
        self._omissions = omissions
        self._deadline = deadline
        self._denials = dict[str, NatsRefusedError]()
        """By subject. The session explains a denial only to the first request that times out."""

    def left_s(self) -> float:
        """Return the timeout for a request that is sent now."""
        return max(self._deadline - trio.current_time(), _ANSWER_MIN_S)

    async def ask_all(
        self, questions: Sequence[tuple[str, bytes]], *, stream: str
    ) -> Sequence[Answer | NatsError]:
        """Send subjects with payloads at the same time; return the answers or errors in order."""
        answers: dict[int, Answer | NatsError] = {}

        async def ask(number: int) -> None:
            subject, payload = questions[number]
            try:
                answers[number] = reply = parse_reply((await self._send(subject, payload)).data)
                if subject != USER_INFO:  # even an error reply to it describes the server
                    raise_error(reply, stream=stream)
            except NatsError as error:
                answers[number] = error
                self.note_if_unanswered(subject, error)

        await for_each(range(len(questions)), ask)
        return [answers[number] for number in range(len(questions))]

    def note_if_unanswered(self, request: str, error: NatsError) -> None:
        """Note an omission if `error` means that there was no time for the answer."""
        if isinstance(error, OutcomeUnknownError):
            self._omissions.add(Check("NATS", "requests"), f"the answer to {request}")

    async def _send(self, subject: str, payload: bytes) -> Msg:
        accepts = self._is_of_our_server if subject == USER_INFO else None
        try:
            return await self._session.request(
                subject, payload, timeout_s=self.left_s(), accepts=accepts
            )
        except NatsRefusedError as denial:
            self._denials[subject] = denial
            raise
        except OutcomeUnknownError as error:
            raise self._denials.get(subject, error) from None

    def _is_of_our_server(self, answer: Msg) -> bool:
        """Return whether an answer to $SYS.REQ.USER.INFO comes from the connected server.

        If that server is a leaf node, its hub answers too, but describes the user of the leaf
        node's connection instead of ours.
        """
        try:
            return bool(from_json(answer.data)["server"]["id"] == self._session.server_id)
        except (KeyError, NatsError, TypeError, ValueError):
            return True  # an error answer, which names no server
