"""Answers to STREAM.INFO, of which a test only states the JSON fields that it cares about."""

from mnc.nats.config.stream_info import StreamConfig, StreamInfo

_TIME = "2025-01-01T00:00:00Z"
_NEVER = "0001-01-01T00:00:00Z"
_EMPTY = {
    "messages": 0,
    "bytes": 0,
    "first_seq": 0,
    "first_ts": _NEVER,
    "last_seq": 0,
    "last_ts": _NEVER,
}


def config_with(**fields):
    """Return a configuration of the stream `cs`."""
    return StreamConfig.of({"name": "cs", **fields})


def reply_with(config=(), state=(), **others):
    """Return the JSON object about the stream `cs`, which is empty by default."""
    reply = {"config": {"name": "cs", **dict(config)}, "state": _EMPTY | dict(state)}
    return reply | {"created": _TIME, "ts": _TIME, **others}


def info_with(config=(), state=(), **others):
    """Return the parsed result of `reply_with`."""
    return StreamInfo.of(reply_with(config, state, **others))
