"""The retirement of dropped collections: when a checkpoint becomes obsolete.

A collection that a glob found is *retired* after it was dropped and everything up to the drop is
published. Its marker and its checkpoint are then removed, so that they stop costing resources.
But without a marker there is no fence, and a stalled instance could publish the collection again
from its old position. The retirement record prevents that instead. A retirement has four steps:

1. Discovery sees a drop or a rename, or misses the collection at its start. From then on, its
   change stream includes the events of that name again, so it notices a recreation.
2. The lane's checkpoint passes that point, the stream confirms it, and a key-value bucket is empty.
   A collection with a pause or another pending request waits.
3. Discovery stores a `RetirementRecord` together with its own position. This single write is the
   retirement. From then on the collection's checkpoint is *obsolete*, no start accepts it, and the
   owner's lane is withdrawn.
4. The marker is replaced by a copy that says `is_retired` and expires. That write is fenced, and
   invalidates the fence of any publisher that is still running. Then the obsolete checkpoint is
   deleted. After a crash, the remaining obsolete checkpoints show what is left to do.

A stalled instance can't undo a retirement. A checkpoint that it writes again is obsolete, because
the record doesn't list the collection as kept, and discovery hasn't found the collection since. A
publisher whose marker is gone never continues (`count_stored`). A lane that starts without a marker
reads the record again after writing its first marker (`ConfirmNotRetired`), because the whole
retirement may have happened while it stalled.

If the name is created again, its first event comes after the record's token, so discovery finds it
like any new collection. The new checkpoint has that token in `found_after`, and isn't obsolete.

An operator's request for a retired collection arrives in an obsolete checkpoint. Instead of
deleting that checkpoint, discovery renews it as if it had found the collection, and retires the
collection again when no request is left.

`mnc.service.discovery` performs step 1, `mnc.service.retirement_loop` step 3, and
`mnc.service.retirement` steps 2 and 4.
"""

import re
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from mnc.model import Namespace, ResumeToken

_MAX_RECENT: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class RetirementRecord:
    """Records when one discovery most recently retired dropped collections.

    It lists the collections that remain, and only the latest retired ones, so its size is bounded.

    Invariants: every event up to `token` of a collection that the record `covers` is published.
    """

    database: str
    """The database of the discovery, or ALL_DATABASES."""
    token: ResumeToken
    """The position of discovery at the retirement."""
    included: tuple[str, ...]
    excluded: tuple[str, ...]
    """Regular expressions for the names that discovery included and excluded, as in `Selection`."""
    kept: frozenset[Namespace]
    """The collections that were still watched."""
    recent: tuple[Namespace, ...] = ()
    """The collections that were retired last, oldest first. Commands use them to tell a retired
    collection from a misspelt name. They may be absent."""
    new_names: frozenset[Namespace] = frozenset()
    """Those of `recent` whose documents were never published; see `mnc.position.new_names`."""

    def covers(self, namespace: Namespace) -> bool:
        """Return whether a collection matches, and was retired or absent at `token`."""
        name = namespace.name_in(self.database)
        return (
            namespace.is_in(self.database)
            and namespace not in self.kept
            and any(re.match(expression, name) for expression in self.included)
            and not any(re.match(expression, name) for expression in self.excluded)
        )

    def is_obsolete(self, namespace: Namespace, found_after: ResumeToken | None) -> bool:
        """Return whether a checkpoint with this `found_after` predates the retirement."""
        return self.covers(namespace) and (
            found_after is None or found_after.data < self.token.data
        )


def recent_after(
    last: RetirementRecord | None, retired: AbstractSet[Namespace]
) -> tuple[Namespace, ...]:
    """Return `RetirementRecord.recent` for the record that follows `last`."""
    earlier = () if last is None else last.recent
    recent = [it for it in earlier if it not in retired] + sorted(retired)
    return tuple(recent[-_MAX_RECENT:])
