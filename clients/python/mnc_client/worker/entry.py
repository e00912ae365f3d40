"""A message in a replica's window, and what has been tried with it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from ..change import Change
from ..delivery import Delivery

Role = Literal["new", "part", "retry"]
"""Whether a change is untried, has failed and may be part of a batch, or must be retried alone."""


@dataclass(slots=True, eq=False)
class Entry:
    """An unacknowledged message that this replica holds."""

    delivery: Delivery
    """The latest delivery of the message to this replica."""
    change: Change
    """The user's functions only get copies of it."""
    collection: str
    key: str
    """Changes with the same key stay in order. A *barrier*, such as a drop, has none."""
    received_at_s: float
    earlier_deliveries: int
    """How often the message had been delivered when it entered the window."""
    max_batch: int
    """The worker's batch size, or 1 for a change that always comes alone."""
    boundary: str = ""
    """`snapshotBegin` or `snapshotEnd`, if the window lets other changes pass each other."""
    order_key: str = ""
    """A second key, from `order_by` or the header `Mnc-Key`; empty if there is none."""
    order_error: BaseException | None = None
    """What `order_by` has raised. Every attempt fails with it."""
    is_shared: bool = False
    """Whether every partition receives the message."""
    is_passed: bool = False
    """Whether the partitions have agreed that later changes may pass this shared snapshot's end."""
    state: Literal["waiting", "running", "failed", "done"] = "waiting"
    """A change is `failed` until the replica has decided what follows."""
    retry_at_s: float = 0
    split_size: int = 0
    """The size to which failures have cut the change's batch; 0 if they haven't."""
    search_size: int = 0
    """The size to which a PermanentError has cut the change's batch; 0 if none has. Unlike
    `split_size`, it leaves the role as it is, so the halves wait for no pause."""
    batch_retries: int = 0
    """How often the change's batch has failed without being split."""
    failures: int = 0
    """How often the change has failed alone, on any replica."""
    crashes: int = 0
    """How many replicas have received the change, and neither answered nor handed it over."""
    suspicion: Literal["", "suspect", "culprit"] = ""
    """Whether the change may have killed a replica, or has done so while it ran alone."""

    def is_among(self, keys: set[str]) -> bool:
        """Return whether the change has one of the keys that `add_to` has collected."""
        return self.key in keys or (self.order_key != "" and self.order_key in keys)

    def add_to(self, keys: set[str]) -> None:
        keys.add(self.key)
        if self.order_key:
            keys.add(self.order_key)

    @property
    def stamp(self) -> str:
        """Names the message in a note, also if a restored stream reuses sequence numbers."""
        return f"{self.delivery.seq} {self.delivery.stored_ns}"

    @property
    def attempts(self) -> int:
        """How often the change may have been tried. A crash may have been another change's."""
        return self.failures + self.crashes

    @property
    def role(self) -> Role:
        if self.failures and self.batch_limit == 1:
            return "retry"
        if self.failures or self.split_size or self.batch_retries:
            return "part"
        return "new"

    @property
    def is_retried_whole(self) -> bool:
        """Whether the change's batch has failed, and hasn't been split."""
        return self.batch_retries > 0 and not self.split_size

    @property
    def batch_limit(self) -> int:
        """The largest batch that may contain the change."""
        if self.suspicion:
            return 1
        limit = self.split_size or self.max_batch
        return min(limit, self.search_size) if self.search_size else limit

    def describe(self) -> str:
        document = f", document {self.change.key}" if self.change.key else ""
        return f"{self.change.operation or 'change'} in {self.collection}{document}"
