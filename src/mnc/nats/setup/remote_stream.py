"""Check that events reach a stream in another JetStream domain or account.

NATS_JS_DOMAIN and NATS_JS_API_PREFIX only redirect requests to JetStream's API. Events are
published to their plain subjects, so they may reach no stream at all, or a local stream in addition
to the remote one.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from mnc.errors import NatsError, NatsRefusedError, NatsUnavailableError
from mnc.nats.connection.failures import parse_reply
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import REFUSED
from mnc.support.json_text import to_json

_TIMEOUT_S: Final = 2.0


async def check_remote_stream(session: NatsSession, stream: str, subjects: Sequence[str]) -> None:
    """Raise NatsError unless what is published to `subjects` reaches this stream and no other.

    The stream must exist. Without NATS_JS_DOMAIN or NATS_JS_API_PREFIX, there is nothing to check.
    """
    if session.api.is_local:
        return
    await _check_only_stream(session, stream)
    for subject in subjects:
        example = subject.replace("*", "mnc")
        try:
            await session.request(example, b"", timeout_s=_TIMEOUT_S, headers=REFUSED)
        except NatsUnavailableError as error:
            raise NatsUnavailableError(
                f"the JetStream API answers, but nobody receives messages to {subject}",
                remedy="export this subject as a service from the account that owns the stream, "
                "and import it into mnc's account under the same name",
            ) from error


async def _check_only_stream(session: NatsSession, stream: str) -> None:
    """Raise NatsRefusedError if the connection's own JetStream would store the events, too."""

    async def ask(verb: str, body: object = None, *, is_local: bool) -> Mapping[str, Any]:
        payload = b"" if body is None else to_json(body)
        answer = await session.request(
            f"$JS.API.STREAM.{verb}", payload, timeout_s=_TIMEOUT_S, is_local=is_local
        )
        return parse_reply(answer.data)

    try:
        found = await ask("NAMES", {"subject": f"{stream}.>"}, is_local=True)
        names = found.get("streams") or ()
        if stream in names:  # it is the same stream if the connected server is in the domain
            here, there = [await ask(f"INFO.{stream}", is_local=it) for it in (True, False)]
            names = () if here.get("created") == there.get("created") else names
    except NatsError:
        return  # there is no other JetStream, or this user may not ask it
    if names:
        setting = session.api.setting
        raise NatsRefusedError(
            f"events would also be stored in stream {names[0]} of the connection's local "
            f"JetStream, in addition to the JetStream that {setting} selects",
            remedy=f"delete the local stream, or its subjects that begin with {stream}, or unset "
            f"{setting}",
        )
