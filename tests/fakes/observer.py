"""An observer that records what one lane reports."""

from collections import Counter

from tests.fakes.values import NAMESPACE

from mnc.lifecycle import Capturing, Lifecycle, Listener
from mnc.telemetry.tracing import UNTRACED


class RecordingObserver(Listener):
    """See `LaneTelemetry`."""

    tracer = UNTRACED

    def __init__(self):
        self.lifecycle = Lifecycle(NAMESPACE)
        self.lifecycle.listener = self
        self.openings = 0
        self.captures = 0
        self.defects = Counter()
        """Incomplete events, by field and reason."""
        self.waited_s = 0.0
        self.stored = []
        """The events of acknowledged batches."""
        self.recoveries = []
        self.retries = []
        self.checkpoints = 0
        self.checkpoint_failures = []
        self.backfills = []
        """The progress of backfills."""
        self.completed_backfills = []
        self.refusals = []
        self.renewals = []
        """Each lost position, with the one that replaced it."""

    def position_renewed(self, *, lost, found):
        self.renewals.append((lost, found))

    def acquired(self, reached, *, takes_snapshots):
        pass

    def watch_inflight(self, held_bytes):
        pass

    def watch_frontier(self, stored_until):
        pass

    def entered(self, state):
        self.openings += state == Capturing()

    def captured(self, events):
        self.captures += events

    def incomplete(self, field, reason, events):
        self.defects[field, reason] += events

    def waited(self, seconds):
        self.waited_s += seconds

    def detached(self):
        pass

    def backfill_began(self, backfill):
        self.backfills.append(backfill)

    def backfill_progressed(self, backfill):
        self.backfills.append(backfill)

    def backfill_completed(self, backfill):
        self.completed_backfills.append(backfill)

    def snapshot_refused(self, error):
        self.refusals.append(error)

    def published(self, events, *, ack_s):
        assert ack_s >= 0
        self.stored.extend(events)

    def recovered(self, events):
        self.recoveries.extend(events)

    def retrying(self, error, *, is_new):
        self.retries.append(error)

    def checkpointed(self, *, has_recovered):
        self.checkpoints += 1

    def checkpoint_failed(self, error, *, is_new):
        self.checkpoint_failures.append(error)
