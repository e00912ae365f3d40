"""What the probes know about one collection, in a form that outlasts their process. Pure.

A record has no values of documents or of filters. The fields that no setting names are only kept as
digests, because a name can be data too, as in `{"votes": {"ada@example.com": 1}}`.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import Final, Literal, NamedTuple, Self

from mnc.config import CollectionSettings
from mnc.config.filter_mistakes import HIDING, listed_paths
from mnc.errors import Reason
from mnc.support.quoting import collection_argument

FILTERS: Final = ("MONGO_QUERY", "MONGO_PIPELINE")
"""The settings that choose documents."""

ALLOW_LIST: Final = "MONGO_INCLUDE_FIELDS"

UNNAMED: Final = "the collection"
"""What the report of a miss calls its collection."""

_DIGEST_BYTES: Final = 4

FieldKey = tuple[str, str]
"""The name of a setting, and a path that it names."""

Basis = Literal["sample", "newest", "inserts"]
"""What a report rests on: a miss in the wide sample, or drift in a census of either kind."""


class PathDigests(NamedTuple):
    """A set of paths that can be searched, but not listed."""

    joined: bytes

    @classmethod
    def of(cls, paths: Iterable[str]) -> Self:
        """Return the set of these paths."""
        return cls(b"".join(sorted({*map(_digest, paths)})))

    def others(self, paths: Iterable[str]) -> Sequence[str]:
        """Return those of `paths` that aren't in the set."""
        own = self._digests()
        return [it for it in paths if _digest(it) not in own]

    def count_without(self, paths: Iterable[str]) -> int:
        """Return how many members aren't among `paths`."""
        return len(self._digests().difference(map(_digest, paths)))

    def _digests(self) -> set[bytes]:
        begins = range(0, len(self.joined), _DIGEST_BYTES)
        return {self.joined[at : at + _DIGEST_BYTES] for at in begins}


class Common(NamedTuple):
    """What the documents were like while a named field was common among the newest ones."""

    types: frozenset[str]
    other_paths: PathDigests
    peers: PathDigests
    """The fields that the setting covered and that could hold the same values, including this."""
    was_in_oldest: bool
    """Whether the field has also been common among the oldest documents."""


class Report(NamedTuple):
    """The fact that some fields don't fit a setting. Only an operator knows if that is intended."""

    setting: str
    paths: tuple[str, ...]
    message: str
    basis: Basis
    fingerprint: str
    """The `fingerprint` of the setting that was examined."""

    def reason(self, argument: str = "COLLECTION") -> Reason:
        """Return the message with both remedies. `argument` is that of `mnc dismiss`.

        With the default, collections with the same report have the same text, and are one problem.
        """
        return Reason(self.message, _remedy(self.setting, self.basis, argument))

    def message_for(self, collections: str) -> str:
        """Return the message with the names of the collections that have this report."""
        if self.basis == "sample":
            return self.message.replace(UNNAMED, collections, 1)
        return f"{collections}: {self.message}"


@dataclass(frozen=True, slots=True)
class FieldRecord:
    """What the owners of a collection have learnt about its fields."""

    common: Mapping[FieldKey, Common] = field(default_factory=dict)
    proven: Mapping[str, str] = field(default_factory=dict)
    """By setting, the `fingerprint` of each filter that has passed something."""
    reports: tuple[Report, ...] = ()

    def proven_with(self, own: CollectionSettings) -> set[str]:
        """Return the settings that have passed something, and haven't changed since."""
        return {name for name, it in self.proven.items() if it == fingerprint(own, name)}


def is_dismissed(setting: str, paths: Iterable[str], dismissed: Collection[FieldKey]) -> bool:
    """Return whether an operator has dismissed all fields of a report."""
    return all((setting, path) in dismissed for path in paths)


@lru_cache(1024)
def fingerprint(own: CollectionSettings, setting: str) -> str:
    """Return a digest that changes with anything that can correct a setting."""
    alike = (*HIDING, ALLOW_LIST) if setting in HIDING else (setting,)
    text = repr(sorted(it for it in listed_paths(own) if it[0] in alike))
    if setting in FILTERS:
        text = own.mongo_query if setting == "MONGO_QUERY" else own.mongo_pipeline
    return _digest(text, size_bytes=8).hex()


def _remedy(setting: str, basis: Basis, collection: str) -> str:
    """Return how to correct a setting, and how to dismiss its report instead."""
    dismiss = f"run `mnc dismiss {collection_argument(collection)} --fields`"
    if collection.startswith("-"):  # no option may follow `--`
        dismiss = f"run `mnc dismiss --fields {collection_argument(collection)}`"
    if basis == "sample":
        tolerate = (
            'add "$exists": true to its condition' if setting in FILTERS else "add _id to the list"
        )
        return (
            "correct the setting, or move it to a [[collections]] section for the collections that "
            f"it is meant for; if the field is only rare, {tolerate}, or {dismiss}"
        )
    if setting in HIDING:
        return (
            "if the field was renamed, its values may be published under the new name: hide that "
            "name too, and erase the messages as in docs/erase-data.md#erase-a-leak; "
            f"otherwise {dismiss}"
        )
    return (
        "if the application has changed the field, correct the setting, and then rewind or take a "
        f"snapshot to correct what consumers have received; otherwise {dismiss}"
    )


def _digest(text: str, size_bytes: int = _DIGEST_BYTES) -> bytes:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=size_bytes).digest()
