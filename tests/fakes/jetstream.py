"""JetStream in memory: the streams, headers and API requests that `mnc serve` relies on.

This replaces the server below the real NATS driver, so fences, chains, atomic batches, rollups and
renewals are those that the driver sends. The contract tests that are marked `on_fake_server_too`
compare it with nats-server.

It has no consumers, sources, accounts or replicas. An unknown request raises NotImplementedError.
"""

import base64
import json
import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

VERSION = "2.15.1"

_NS = 10**9

_DEFAULTS = {
    "retention": "limits",
    "storage": "file",
    "discard": "old",
    "num_replicas": 1,
    "max_age": 0,
    "duplicate_window": 120 * _NS,
    **dict.fromkeys(("max_msgs", "max_bytes", "max_msgs_per_subject", "max_msg_size"), -1),
}

FENCE = "Nats-Expected-Last-Subject-Sequence"


class Message(NamedTuple):
    """A message of NATS. It has a sequence number and a time once a stream has stored it."""

    subject: str
    payload: bytes = b""
    headers: Mapping[str, str] = {}
    reply: str = ""
    stream_seq: int = 0
    stored_at_s: float = 0.0

    @property
    def header_block(self):
        """The headers as they are sent. The pseudo-header `Status` is part of the first line."""
        headers = dict(self.headers)
        first = f"NATS/1.0 {headers.pop('Status', '')}".strip()
        lines = [first, *(f"{name}: {value}" for name, value in headers.items())]
        return "\r\n".join([*lines, "", ""]).encode() if self.headers else b""


@lru_cache(100_000)
def matches(pattern, subject):
    """Return whether a subject matches a filter with wildcards."""
    wanted, tokens = pattern.split("."), subject.split(".")
    if wanted[-1] == ">":
        wanted[-1:] = "*" * max(len(tokens) - len(wanted) + 1, 1)
    return len(wanted) == len(tokens) and all(
        it in ("*", token) for it, token in zip(wanted, tokens, strict=True)
    )


def _matching(pattern, messages):
    return (it for it in messages if matches(pattern, it.subject))


def _group_of(subject):
    """Return the first two tokens of a subject, which usually name a stream and a collection."""
    return ".".join(subject.split(".", 2)[:2])


def api_error(code, description, status=400):
    """Return JetStream's answer for an error."""
    return {"error": {"code": status, "err_code": code, "description": description}}


class _ApiError(Exception):
    def __init__(self, *error):
        self.answer = api_error(*error)


class FakeJetStream:
    """The streams of one account."""

    def __init__(self, clock, *, is_cluster=False):
        """`clock` returns the Unix time. A cluster only differs in how it describes a stream."""
        self.streams = {}
        self.is_cluster = is_cluster
        self.max_duplicate_window_s = math.inf
        self.on_store = lambda _stream, _message: None
        """Gets the name of a stream, and each message that it stores."""
        self.clock = clock

    def create(self, config):
        """Return the stream with the name in `config`, which is created unless it exists."""
        return self.streams.setdefault(config["name"], Stream(config, self))

    def listens_to(self, subject):
        return subject.startswith("$JS.API.") or self._stream_for(subject) is not None

    def handle(self, message):
        """Return the answer to a message that it `listens_to`, or None if there is no answer."""
        try:
            if message.subject.startswith("$JS.API."):
                body = json.loads(message.payload or "{}")
                return self._answer(message.subject.split(".")[2:], body)
            return self._stream_for(message.subject).publish(message)
        except _ApiError as error:
            return error.answer

    def _stream_for(self, subject):
        for stream in self.streams.values():
            if any(matches(it, subject) for it in stream.config["subjects"]):
                return stream
        return None

    def _answer(self, request, body):
        match request:
            case ["INFO"]:
                limits = {"max_storage": -1, "max_streams": -1}
                return {"streams": len(self.streams), "storage": 0, "limits": limits}
            case ["STREAM", "NAMES"]:
                return {"streams": list(self.streams)}
            case ["CONSUMER", "LIST", _]:
                return {"total": 0, "limit": 256}  # this fake has no consumers
            case ["CONSUMER", "CREATE", *_]:
                raise _ApiError(10026, "maximum consumers limit reached")
            case ["STREAM", "CREATE", name]:
                if body.get("num_replicas", 1) > 1 and not self.is_cluster:
                    raise _ApiError(10074, "replicas > 1 not supported in non-clustered mode", 500)
                if {*map(self._stream_for, body["subjects"])} - {None, self.streams.get(name)}:
                    raise _ApiError(10065, "subjects overlap with an existing stream")
                return self._info(self.create(body))
            case ["STREAM", *verb, name]:
                if name not in self.streams:
                    raise _ApiError(10059, "stream not found", 404)
                return self._answer_about(self.streams[name], ".".join(verb), body)
        raise NotImplementedError(request)

    def _answer_about(self, stream, verb, body):
        match verb:
            case "INFO":
                return self._info(stream, **body)
            case "UPDATE":
                stream.configure(body)
                return self._info(stream)
            case "MSG.GET":
                return {"message": _described(stream.find(**body))}
            case "PURGE":
                return {"success": True, "purged": stream.purge(body.get("filter", ">"))}
            case "MSG.DELETE":
                stream.remove(stream.find(seq=body["seq"]))
                return {"success": True}
            case "DELETE":
                del self.streams[stream.config["name"]]
                return {"success": True}
        raise NotImplementedError(verb)

    def _info(self, stream, *, subjects_filter=None, offset=0):
        messages = stream.messages
        state = {
            "messages": len(messages),
            "bytes": sum(len(it.subject) + len(it.payload) for it in messages),
            "first_seq": messages[0].stream_seq if messages else stream.last_seq + 1,
            "first_ts": _time(messages[0].stored_at_s if messages else 0),
            "last_seq": stream.last_seq,
            "last_ts": _time(messages[-1].stored_at_s if messages else 0),
            "consumer_count": 0,
        }
        info = {"config": stream.config, "state": state}
        info |= {"created": _time(stream.created_at_s), "ts": _time(self.clock())}
        if subjects_filter:
            counts = Counter(it.subject for it in _matching(subjects_filter, messages))
            info["total"], state["subjects"] = len(counts), dict(sorted(counts.items())[offset:])
        if self.is_cluster:
            info["cluster"] = {"name": "fake", "leader": "fake"}
        return info


class Stream:
    """One stream, whose limits reject new messages."""

    def __init__(self, config, jetstream):
        self.created_at_s = jetstream.clock()
        self.last_seq = 0
        self.history = []
        """Every message that was stored and not lost, even if it has been removed since."""
        self._jetstream = jetstream
        self._clock = jetstream.clock
        self._messages = []
        self._groups = defaultdict(list)
        """The same messages by `_group_of`, so that a search among many collections is quick."""
        self._purged = {}
        """For each subject filter that was purged, the last sequence number at that time."""
        self._synced_seq = 0
        """The last message before a purge or a restore, neither of which is ever lost."""
        self._ids = {}
        """The last message with each `Nats-Msg-Id`."""
        self._batches = {}
        """The messages of each atomic batch that isn't committed yet."""
        self.configure(config)

    def configure(self, config):
        metadata = {**config.get("metadata", {}), "_nats.ver": VERSION}
        self.config = _DEFAULTS | config | {"metadata": metadata}
        self._next_expiry_s = 0

    @property
    def unpurged(self):
        """The `history` without the messages that were purged."""
        return [
            message
            for message in self.history
            if not any(
                message.stream_seq <= seq and matches(subject, message.subject)
                for subject, seq in self._purged.items()
            )
        ]

    @property
    def messages(self):
        """The messages that the stream has now."""
        if (now_s := self._clock()) >= self._next_expiry_s:
            self._keep([it for it in self._messages if self._expiry_s(it) > now_s])
            self._next_expiry_s = min(map(self._expiry_s, self._messages), default=math.inf)
        return self._messages

    def last(self, subject):
        return next(_matching(subject, reversed(self._candidates(subject))), None)

    def _candidates(self, pattern):
        """Return messages among which are all that match a filter."""
        messages, group = self.messages, _group_of(pattern)
        return messages if "*" in group or ">" in group else self._groups[group]

    def _keep(self, messages):
        self._messages, self._groups = messages, defaultdict(list)
        for message in messages:
            self._groups[_group_of(message.subject)].append(message)

    def remove(self, message):
        for messages in self._messages, self._groups[_group_of(message.subject)]:
            del messages[bisect_left(messages, message.stream_seq, key=attrgetter("stream_seq"))]

    def find(self, *, last_by_subj=None, next_by_subj=None, seq=0):
        """Return the message for a body of STREAM.MSG.GET."""
        later = (it for it in self._candidates(next_by_subj or ">") if it.stream_seq >= seq)
        if last_by_subj:
            found = self.last(last_by_subj)
        elif next_by_subj:
            found = next(_matching(next_by_subj, later), None)
        else:
            found = next((it for it in later if it.stream_seq == seq), None)
        if found is None:
            raise _ApiError(10037, "no message found", 404)
        return found

    def purge(self, subject):
        before = self.messages
        self._keep([it for it in before if not matches(subject, it.subject)])
        self._purged[subject] = self._synced_seq = self.last_seq
        return len(before) - len(self._messages)

    def lose_after(self, stream_seq):
        """Go back to the time when this was the last message, as after a power failure."""
        stream_seq = min(max(stream_seq, self._synced_seq), self.last_seq)
        self._replace([it for it in self.unpurged if it.stream_seq <= stream_seq], stream_seq)

    def restore(self, messages, last_seq):
        """Replace the stream's contents with those of a backup."""
        self._replace(messages, last_seq)
        self._synced_seq = last_seq

    def _replace(self, messages, last_seq):
        self.history, self._ids, self._purged = [], {}, {}
        self._keep([])
        for message in messages:
            self._append(message)
        self.last_seq = last_seq

    def publish(self, message):
        """Return the acknowledgement, or None within an atomic batch."""
        if message.headers.get("Nats-Expected-Stream") not in (None, self.config["name"]):
            raise _ApiError(10060, "expected stream does not match")
        if "Nats-Batch-Id" in message.headers:
            return self._add_to_batch(message)
        if original := self._original_of(message):
            return {"stream": self.config["name"], "seq": original.stream_seq, "duplicate": True}
        return self._store([message])

    def _add_to_batch(self, message):
        if not self.config.get("allow_atomic"):
            raise _ApiError(10174, "atomic publish is disabled")
        name = message.headers["Nats-Batch-Id"]
        batch = self._batches.pop(name, [])
        batch.append(message)
        if int(message.headers["Nats-Batch-Sequence"]) != len(batch):
            raise _ApiError(10176, "atomic publish batch is incomplete")
        if "Nats-Batch-Commit" not in message.headers:
            self._batches[name] = batch
            return None
        if any(map(self._original_of, batch)):
            raise _ApiError(10201, "atomic publish batch contains duplicate message id")
        return self._store(batch) | {"batch": name, "count": len(batch)}

    def _original_of(self, message):
        found = self._ids.get(message.headers.get("Nats-Msg-Id"))
        window_s = min(
            self.config["duplicate_window"] / _NS, self._jetstream.max_duplicate_window_s
        )
        return found if found and self._clock() - found.stored_at_s < window_s else None

    def _store(self, messages):
        """Store all messages or none."""
        for message in messages:
            self._check(message)
        if 0 < self.config["max_msgs"] < len(self.messages) + len(messages):
            raise _ApiError(10077, "maximum messages exceeded", 503)
        for message in messages:
            self.last_seq += 1
            stored = message._replace(stream_seq=self.last_seq, stored_at_s=self._clock())
            self._append(stored)
            self._jetstream.on_store(self.config["name"], stored)
        return {"stream": self.config["name"], "seq": self.last_seq}

    def _check(self, message):
        headers, config = message.headers, self.config
        if FENCE in headers:
            last = self.last(headers.get(f"{FENCE}-Subject", message.subject))
            if int(headers[FENCE]) != (seq := last.stream_seq if last else 0):
                raise _ApiError(10071, f"wrong last sequence: {seq}")
        last_id = self.history[-1].headers.get("Nats-Msg-Id") if self.history else None
        if headers.get("Nats-Expected-Last-Msg-Id", last_id) != last_id:
            raise _ApiError(10070, f"wrong last msg ID: {last_id}")
        if config.get("discard_new_per_subject") and not headers.get("Nats-Rollup"):
            count = sum(it.subject == message.subject for it in self.messages)
            if count >= config["max_msgs_per_subject"]:
                raise _ApiError(10077, "maximum messages per subject exceeded", 503)

    def _append(self, message):
        group = self._groups[_group_of(message.subject)]
        if message.headers.get("Nats-Rollup"):
            for superseded in [it for it in group if it.subject == message.subject]:
                self.remove(superseded)
        if "Nats-Msg-Id" in message.headers:
            self._ids[message.headers["Nats-Msg-Id"]] = message
        self._messages.append(message)
        group.append(message)
        self.history.append(message)
        self._next_expiry_s = min(self._next_expiry_s, self._expiry_s(message))

    def _expiry_s(self, message):
        ttl = message.headers.get("Nats-TTL", "inf")
        if ttl == "never":
            return math.inf
        max_age_s = self.config["max_age"] / _NS or math.inf
        return message.stored_at_s + min(float(ttl.removesuffix("s")), max_age_s)


def _described(message):
    return {
        "subject": message.subject,
        "seq": message.stream_seq,
        "time": _time(message.stored_at_s),
        "hdrs": base64.b64encode(message.header_block).decode(),
        "data": base64.b64encode(message.payload).decode(),
    }


@lru_cache(1000)
def _time(unix_s):
    return datetime.fromtimestamp(unix_s, UTC).isoformat()
