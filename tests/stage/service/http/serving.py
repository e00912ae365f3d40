"""Fake probes, and the HTTP server on a free local port."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import sin

import httpx
import trio
from tests.support.http_client import HTTP_OPTIONS

from mnc import __version__
from mnc.errors import SourceUnavailableError
from mnc.model import Namespace
from mnc.service.http.admin import Admin, Login
from mnc.service.http.app import build_app
from mnc.service.http.server import bind, serve
from mnc.telemetry.event_rate import Recent


async def answer_up():
    """Pass a health check."""
    await trio.lowlevel.checkpoint()


async def raise_down():
    """Fail a health check as a driver does."""
    await trio.lowlevel.checkpoint()
    raise SourceUnavailableError("no primary")


def _both_up():
    return {"nats": answer_up, "mongo": answer_up}


SINGLE = {
    "version": __version__,
    "uptime_s": 60.0,
    "database": "shop",
    "stream": "cs",
    "streams": [],
    "oplog": {"window_s": None, "is_untruncated": False, "discovery_time_left_s": None},
    "cluster": None,
    "nats_error": None,
    "reasons": [],
    "warnings": [],
    "troubles": [],
}


def collection(name, state="capturing", **other):
    """Return the status of a busy, healthy collection, or of one that differs in `other`."""
    return {
        "collection": name,
        "state": state,
        "reason": None,
        "dead_letters": 0,
        "lag_s": 0.012,
        "recent": Recent(per_s=0, counts=[20] * 10 + [0] * 20)
        if state == "stopped"
        else _busy(len(name)),
        **other,
    }


def stuck(name, error, state="is stopped", **other):
    """Return the status of a collection that doesn't advance because of an error."""
    trouble = {"level": "error", "state": state, "problem": error.message, "remedy": error.remedy}
    trouble |= {"code": "event_blocked", "severity": "critical", "runbook": "docs/runbooks.md"}
    reason = f"{name} {state}: {error}"
    name_of_state = "stopped" if state == "is stopped" else "restarting"
    return collection(name, name_of_state, **{"reason": reason, "troubles": [trouble], **other})


def _busy(seed):
    counts = [int(25 + 12 * sin(seed * step / 20) + seed * step % 5) for step in range(30)]
    return Recent(per_s=counts[-1] / 10, counts=counts)


@dataclass(slots=True, kw_only=True)
class FakeProbes:
    """A process whose state a test sets."""

    checks: dict[str, object] = field(default_factory=_both_up)
    reasons: Sequence[str] = ()
    state: Mapping[str, object] = field(default_factory=dict)
    exposition: Sequence[bytes] = ()
    lanes: Sequence[Mapping[str, object]] = ()
    """The status of each collection."""
    others: Sequence[Mapping[str, object]] = ()
    """The status of each collection that another instance owns."""

    def readiness(self):
        return self.reasons

    async def status(self):
        await trio.lowlevel.checkpoint()
        collections = {"collections": self.lanes, "other_collections": self.others}
        return {**SINGLE, **collections, **self.state}

    def metrics(self):
        return iter(self.exposition)


class FakeSignOuts:
    """The stored sign-outs of one connector."""

    def __init__(self):
        self._ids = set()
        self.error = None

    async def contains(self, session_id):
        return session_id in self._ids

    async def add(self, session_id, *, expires_at):
        if self.error:
            raise self.error
        self._ids.add(session_id)


def admin(token, requests=None, sign_outs=None):
    login, namespace_of = Login(token, connector="shop"), partial(Namespace.of, home="shop")
    return Admin(requests, login, sign_outs or FakeSignOuts(), namespace_of=namespace_of)


async def start_server(nursery, app=None):
    listening = bind("127.0.0.1", 0)
    port = listening.getsockname()[1]
    await nursery.start(serve, app or build_app(FakeProbes()), listening)
    return port


async def is_alive(port):
    async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
        answer = await client.get(f"http://127.0.0.1:{port}/livez")
    return answer.status_code == httpx.codes.OK
