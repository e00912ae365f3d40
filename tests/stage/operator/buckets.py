"""What key-value buckets rely on: the generation in a collection's markers.

A bucket is rebuilt whenever the generation's id changes, from the events after its `since`. So the
id must change when the bucket could be wrong, and should stay otherwise, because a rebuild takes a
snapshot. The buckets themselves are filled by nats-server, and are tested on real servers.
"""

import math
from itertools import pairwise

from tests.stage.operator.consumer import messages_of


class Generations:
    """Checks the generations of one sequence."""

    def __init__(self, streams):
        self._streams = streams
        self._starts = {name: [] for name in streams}
        """For each stream, its last sequence number at each start, and that start's `_shape`."""
        self._outdated = {}
        """By collection, the generation whose bucket may have events that the stream has lost."""

    def start(self, start):
        """Note that the connector starts with the settings of `start`."""
        for name, stream in self._streams.items():
            self._starts[name].append((stream.last_seq, _shape(start)))

    def lose_messages(self, stream, name, checkpoint):
        """Note that a stream may have lost messages; `checkpoint` is the collection's progress."""
        left = self._streams[stream].position(name)
        has_lost = left is not None and left.position.token < checkpoint.position.quiet_from
        self._outdated[name] = checkpoint.generation if has_lost else None

    def leave_checkpoints(self):
        """Note that the checkpoints are gone. Without them, lost messages can't be detected."""
        self._outdated.clear()

    def delete_checkpoint(self, name):
        """Like `leave_checkpoints`, for one checkpoint that is deleted by hand."""
        self._outdated.pop(name, None)

    def check(self, stream, name, *, has_harm, may_rebuild):
        """Yield what is wrong with the generation of a collection in its present stream.

        `has_harm` means that the stream may have reused sequence numbers. With `may_rebuild`,
        something other than a change of the settings justifies a rebuild.
        """
        markers = [it.position.marker for it in self._streams[stream].history if it.marked == name]
        if not markers:
            return
        shape, generation = self._shape_at(stream, math.inf), markers[-1].generation
        if (generation is None) != (shape is None):
            yield f"the generation of {name} is {generation}, which contradicts NATS_KV_BUCKET"
        elif generation is not None and generation == self._outdated.get(name):
            yield f"the bucket of {name} isn't rebuilt after its stream lost messages"
        elif generation is not None and not has_harm:
            sourced = [it.seq for it in messages_of(self._streams[stream], name)]
            if any(self._shape_at(stream, it) != shape for it in sourced if it > generation.since):
                yield f"the bucket of {name} gets events that were published with other settings"
        if not may_rebuild and any(_is_needless(*pair) for pair in pairwise(markers)):
            yield f"the bucket of {name} is rebuilt without a reason"

    def _shape_at(self, stream, seq):
        return [shape for last_seq, shape in self._starts[stream] if last_seq < seq][-1]


def _is_needless(old, new):
    """Return whether the generation changes between two markers, though no setting has."""
    if old.generation is None or new.generation is None or old.is_retired:
        return False
    return old.generation.digest == new.generation.digest and old.generation != new.generation


def _shape(start):
    """Return the setting that shapes the events of a bucket; None if there are no buckets."""
    return start.subject if start.has_buckets and start.snapshots else None
