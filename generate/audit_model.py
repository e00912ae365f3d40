"""A stream in memory, and a follower that records what the Python client's audit says about it.

The records become the scenarios in clients/vectors.json, which all three clients have to repeat.
"""

from __future__ import annotations

import json
import sys
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from generate.programs import GeneratorError

sys.path.append(str(Path(__file__).parents[1] / "clients" / "python"))
from mnc_client.audit import Audit, Round, Search
from mnc_client.delivery import Delivery, StreamState
from mnc_client.links import Link
from mnc_client.names import covers
from mnc_client.position import Position

Json = dict[str, Any]

_MARKER: Final = {"Nats-Rollup": "sub", "Nats-TTL": "never"}
_MAX_ROUNDS: Final = 1000


@dataclass
class Stream:
    """The stream `cs`. Each message takes a second, and each batch ends with a marker."""

    has_links: bool = True
    max_age_s: int = 0
    max_msgs: int = 0
    is_compacted: bool = False
    leader: str = "n1"
    created_s: int = 1000
    now_s: int = 1000
    last_seq: int = 0
    messages: list[Json] = field(default_factory=list)
    last_events: dict[str, int] = field(default_factory=dict)
    records: list[Json] = field(default_factory=list)
    """What each follower was given, and what it has decided."""

    def publish(self, *subjects: str, key: str = "") -> None:
        """Publish a batch of one collection, with subjects such as `users.insert.1`."""
        name = subjects[0].partition(".")[0]
        for subject in subjects:
            link = {"Mnc-Previous": str(self.last_events.get(name, 0))} if self.has_links else {}
            self.store(f"cs.{subject}", link | ({"Mnc-Id": key} if key else {}))
            self.last_events[name] = self.last_seq
        self.purge(f"cs_position.{name}")
        marker = {"previous": -1} if self.has_links else {}
        self.store(f"cs_position.{name}", _MARKER, json.dumps(marker))

    def insert(self, *ids: int, into: str = "users") -> None:
        """Publish a batch of inserts."""
        self.publish(*(f"{into}.insert.{each}" for each in ids))

    def store(self, subject: str, headers: dict[str, str], data: str = "") -> None:
        """Store any message, and apply the limits."""
        if self.is_compacted:
            self.purge(subject)
        self.last_seq += 1
        self.wait(1)
        message = {"subject": subject, "seq": self.last_seq, "stored_s": self.now_s}
        self.messages.append(message | {"headers": headers, "data": data})
        del self.messages[: -self.max_msgs]

    def wait(self, seconds: int) -> None:
        """Let time pass, and messages expire."""
        self.now_s += seconds
        oldest_s = self.now_s - (self.max_age_s or self.now_s)
        self.messages = [
            it for it in self.messages if it["stored_s"] > oldest_s or "Nats-TTL" in it["headers"]
        ]

    def purge(self, subject: str = ">") -> None:
        """Remove the messages that match a filter."""
        self.messages = [it for it in self.messages if not covers(subject, it["subject"])]

    def backup(self) -> tuple[Any, ...]:
        """Return what `restore` needs."""
        return deepcopy((self.last_seq, self.messages, self.last_events))

    def restore(self, backup: tuple[Any, ...]) -> None:
        """Go back to earlier contents. Time goes on."""
        self.last_seq, self.messages, self.last_events = deepcopy(backup)

    def recreate(self) -> None:
        """Delete the stream, and create it again."""
        self.restore((0, [], {}))
        self.wait(1)
        self.created_s = self.now_s

    def matching(self, subject: str) -> list[Json]:
        """Return the messages that match a filter."""
        return [it for it in self.messages if covers(subject, it["subject"])]

    def info(self, subject: str = "") -> Json:
        """Return the answer to STREAM.INFO with this `subjects_filter`."""
        first = self.messages[0] if self.messages else {"seq": self.last_seq + 1, "stored_s": 0}
        return {
            "created": _to_text(self.created_s),
            "ts": _to_text(self.now_s),
            "cluster": {"leader": self.leader},
            "config": {
                "retention": "limits",
                "discard": "old",
                "max_age": self.max_age_s * 10**9,
                "max_msgs": self.max_msgs,
                "max_bytes": 0,
                "max_msgs_per_subject": int(self.is_compacted),
            },
            "state": {
                "messages": len(self.messages),
                "first_seq": first["seq"],
                "first_ts": _to_text(first["stored_s"]),
                "last_seq": self.last_seq,
                "subjects": {subject: 1} if subject and self.matching(subject) else {},
            },
        }


class Follower:
    """Does for the audit what a client does, and keeps a record in `stream.records`."""

    def __init__(
        self,
        stream: Stream,
        subject: str = "cs.users.>",
        position: str = "",
        *,
        complete: bool = False,
    ) -> None:
        self._stream, self._subject = stream, subject
        self.position = position
        """The last position that a client would have yielded."""
        self.delivered: list[Json] = []
        self.loss = ""
        self._record: Json = {"subject": subject, "position": position, "complete": complete}
        self._record["rounds"] = []
        self._audit = audit_for(self._record)
        self._next_seq = 0
        """Where the consumer continues; 0 if there is none."""
        self._opened: Json = {}
        stream.records.append(self._record)

    def restarted(self) -> Follower:
        """Return a follower in a new process, which only knows the position."""
        return Follower(self._stream, self._subject, self.position)

    def reconnect(self) -> Follower:
        """Create a new consumer."""
        self._opened = {"open": self._stream.info()}
        self._next_seq = self._audit.open(StreamState.of(self._opened["open"]))
        self._opened["start_seq"] = self._next_seq
        return self

    def pull(self, limit: int = 100, *, lag: int = 0, purge: str = "") -> str:
        """Run one round, without the stream's last `lag` messages, and return the verdict.

        The filter `purge` is purged once the server has sent the round's first message.
        """
        if not self._next_seq:
            self.reconnect()
        messages = self._receive(1, lag)
        if purge:
            self._stream.purge(purge)
        messages += self._receive(limit - 1, lag)
        step, self._opened = self._opened | {"messages": messages, "facts": []}, {}
        pull = round_for(step)
        while (verdict := self._audit.judge(pull)).kind in {"state", "marker", "search"}:
            step["facts"].append({"kind": verdict.kind, "value": self._find(verdict.kind)})
            add_fact(pull, step["facts"][-1])
        step |= outcome(self._audit, verdict)
        self._record["rounds"].append(step)
        self.delivered += [it for it in messages if it["seq"] in step["delivered"]]
        if verdict.kind == "accept" or verdict.deliveries:
            self.position = step["position"]
        if verdict.kind == "reopen":
            self._next_seq = 0
        self.loss = verdict.reason if verdict.kind == "lost" else ""
        return verdict.kind

    def catch_up(self) -> None:
        """Read until the position is at the stream's end and was checked there, or until a loss."""
        for _ in range(_MAX_ROUNDS):
            is_quiet = self.pull() == "accept" and not self._record["rounds"][-1]["messages"]
            if self.loss or (is_quiet and self._audit.position.seq == self._stream.last_seq):
                return
        raise GeneratorError("the audit comes to no end")

    def expect(self, *ids: object, loss: str = "") -> Follower:
        """Catch up, and check the last token of every event so far, and the reason of a loss."""
        self.catch_up()
        subjects = [it["subject"] for it in self.delivered if not it["headers"].get("Nats-TTL")]
        found = [it.rpartition(".")[2] for it in subjects]
        if found != [*map(str, ids)] or bool(loss) != bool(self.loss) or loss not in self.loss:
            raise GeneratorError(f"expected {ids} and {loss!r}, but got {found} and {self.loss!r}")
        return self

    def _receive(self, limit: int, lag: int) -> list[Json]:
        stream = self._stream
        seqs = range(self._next_seq, stream.last_seq - lag + 1)
        pending = [it for it in stream.matching(self._subject) if it["seq"] in seqs]
        messages = [it | {"pending": len(pending) - n} for n, it in enumerate(pending[:limit], 1)]
        if messages:
            self._next_seq = messages[-1]["seq"] + 1
        return messages

    def _find(self, kind: str) -> Json:
        stream = self._stream
        if kind == "state":
            return stream.info(self._audit.anchor_subject)
        if kind == "marker":
            name = self._subject.split(".")[1] if self._subject.startswith("cs.") else ""
            if stream.has_links and stream.matching(f"cs_position.{name}"):
                return {"events": f"cs.{name}.>", "previous": stream.last_events[name]}
            return {"events": "", "previous": 0}
        matching, anchor_s = stream.matching(self._subject), self._audit.position.anchor_ns // 10**9
        return {
            "oldest_seq": matching[0]["seq"] if matching else 0,
            "oldest_subject": matching[0]["subject"] if matching else "",
            "newer_seq": next((it["seq"] for it in matching if it["stored_s"] > anchor_s), 0),
        }


def audit_for(record: Json) -> Audit:
    """Return the audit with which a record begins."""
    position = Position.parse(record["position"]) if record["position"] else None
    return Audit("cs", record["subject"], position, complete=record["complete"])


def round_for(step: Json) -> Round:
    """Return a recorded round, without its facts."""
    deliveries = [
        Delivery(
            SimpleNamespace(subject=it["subject"], data=it["data"].encode()),
            it["headers"],
            seq=it["seq"],
            consumer_seq=0,
            stored_ns=it["stored_s"] * 10**9,
            pending=it["pending"],
        )
        for it in step["messages"]
    ]
    return Round(deliveries, is_due=True)


def add_fact(pull: Round, fact: Json) -> None:
    """Add a recorded fact to a round."""
    kind, value = fact["kind"], fact["value"]
    if kind == "state":
        pull.state = StreamState.of(value)
    elif kind == "marker":
        pull.marker = Link(**value)
    else:
        pull.search = Search(**value)


def outcome(audit: Audit, verdict: Any) -> Json:
    """Return what the three clients have to agree on after a round."""
    return {
        "verdict": verdict.kind,
        "reason": verdict.reason,
        "delivered": [it.seq for it in verdict.deliveries],
        "position": str(audit.position),
        "anchor_subject": audit.anchor_subject,
    }


def _to_text(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")
