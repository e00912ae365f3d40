"""Generates the manual's blocks of NATS permissions, for the default names."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from mnc.encode.subject import StreamSubjects, dead_letter_subject, marker_subject
from mnc.nats.config.permissions import Permission, StreamUse, permissions_by_feature

_DEFAULT = StreamUse(
    stream="cs",
    events=StreamSubjects("cs").wildcards,
    markers=[marker_subject("cs")],
    dead_letters=[dead_letter_subject("cs")],
    inbox_prefix="_INBOX_mnc",
    cluster="connector",
    has_payloads=True,
    has_sinks=True,
)
_EVERYTHING = replace(
    _DEFAULT,
    kv_buckets=["<bucket>"],
    previous_stream="old",
    has_notices=True,
    is_behind_leaf_node=True,
)


def default_permissions() -> Iterator[str]:
    """Yield the lines of the block for the default settings."""
    lists = _lists(dict(permissions_by_feature(_DEFAULT)))
    yield from ("```text", "permissions: {", *lists, "}", "```")


def other_permissions() -> Iterator[str]:
    """Yield the lines of the block for the remaining features."""
    default = dict(permissions_by_feature(_DEFAULT))
    others = {name: it for name, it in permissions_by_feature(_EVERYTHING) if name not in default}
    yield from ("```text", *_lists(others), "```")


def _lists(features: Mapping[str, Sequence[Permission]]) -> Iterator[str]:
    for action in ("publish", "subscribe"):
        lines = []
        for feature, permissions in features.items():
            if subjects := [s for it in permissions if it.action == action for s in it.subjects]:
                lines += [f"    # {feature}", *(f'    "{it}"' for it in subjects)]
        if lines:
            yield from (f"  {action}: [", *lines, "  ]")
