"""Interleavings that are too rare for a short random run. Each name is a claim."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from generate.programs import GeneratorError
from generate.worker_model.core import Core, Settings


class ScriptedReplica:
    """One replica, for which a script plays the consumer. The lease lasts 15 seconds."""

    settings = Settings(window=12, concurrency=2, batch_size=3, max_attempts=3, batch_wait_s=0)

    def __init__(self) -> None:
        self.core, self.now_s = Core(self.settings), 0.0
        self.metadata: Mapping[str, str] = {}
        self.answer_takes_s = 0.0
        self.confirm(0, 0)

    def step(self, name: str, argument: object = None) -> Any:
        """Take a step of `Core` now."""
        return self.core.step(self.now_s, name, argument)

    def receive(
        self, keys: Sequence[str], first: int = 1, *, after: int = 0, count: int = 1
    ) -> None:
        """Deliver messages from `first` on, `after` so many additional deliveries."""
        for seq, key in enumerate(keys, first):
            self.step("receive", [seq, seq + after, count, key, "own"])

    def confirm(
        self, last: int, pending: int, *, after: int = 0, floor: int = 0, pin: str = "own"
    ) -> Any:
        """Report that the consumer has delivered all messages up to `last`."""
        reading = {
            "state": [last + after, last, floor, pending, pin],
            "metadata": self.metadata,
            "missing": pending - len(self.core.window.entries),
            "asked": self.now_s - self.answer_takes_s,
            "reported": self.now_s - self.answer_takes_s,
        }
        return self.step("confirm", reading)

    def hold(self, keys: Sequence[str]) -> None:
        """Get a complete window."""
        self.receive(keys)
        self.confirm(len(keys), len(keys))

    def keep_pulling(self, seconds: int) -> None:
        """Let time pass without a progress report."""
        for _ in range(seconds // 2):
            self.now_s += 2
            self.step("pull")

    def start(self) -> list[list[int]]:
        """Return the changes of each new call."""
        return [it[0] for it in self.step("start")[0]]


SCRIPTS: Final[list[Callable[[ScriptedReplica], None]]] = []


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise GeneratorError(f"found {found}, but expected {expected}")


@SCRIPTS.append
def _nothing_is_started_or_acknowledged_after_the_lease(it: ScriptedReplica) -> None:
    it.hold("a")
    _expect(it.start(), [[1]])
    it.receive("b", 2)
    it.keep_pulling(16)
    it.step("succeed", 0)
    _expect((it.start(), it.step("acknowledge")), ([], []))
    it.confirm(2, 2)
    _expect((it.start(), it.step("acknowledge")), ([[2]], [1]))


@SCRIPTS.append
def _a_late_delivery_gets_no_lease_from_a_newer_pull(it: ScriptedReplica) -> None:
    it.hold("a")
    it.step("remove", [1])
    it.keep_pulling(16)
    it.receive("a", 2)
    _expect(it.start(), [])


@SCRIPTS.append
def _a_late_delivery_gets_no_lease_from_a_newer_state(it: ScriptedReplica) -> None:
    it.now_s = 30
    it.confirm(1, 1)
    it.hold("a")
    _expect(it.start(), [])


@SCRIPTS.append
def _a_replica_that_has_stalled_for_longer_than_the_pin_asks_first(it: ScriptedReplica) -> None:
    it.hold("a")
    it.now_s = 4
    it.step("pull")
    _expect(it.start(), [])
    it.confirm(1, 1)
    _expect(it.start(), [[1]])


@SCRIPTS.append
def _a_thawed_replica_disowns_what_another_has_taken_over(it: ScriptedReplica) -> None:
    it.hold("ab")
    it.start()
    it.now_s = 40
    _expect(it.confirm(2, 2, after=2, pin="other")["disowned"], [1, 2])


@SCRIPTS.append
def _a_delivery_that_was_lost_in_transit_is_recalled_once(it: ScriptedReplica) -> None:
    it.hold("a")
    it.receive("b", 3)
    _expect(it.start(), [])
    _expect([it.confirm(4, 4, pin="")["recalled"] for _ in range(2)], [[2, 4], []])


@SCRIPTS.append
def _the_pin_proves_the_claim_of_an_empty_window(it: ScriptedReplica) -> None:
    it.hold("a")
    it.step("remove", [1])
    _expect(it.confirm(3, 2, floor=1)["recalled"], [2, 3])


@SCRIPTS.append
def _nothing_is_taken_from_a_replica_that_may_be_working(it: ScriptedReplica) -> None:
    it.hold("a")
    it.start()
    _expect(it.confirm(3, 3, after=1, pin="other")["recalled"], [])
    _expect(it.step("reclaim"), expected=False)


@SCRIPTS.append
def _a_reported_call_proves_the_claim_until_it_is_skipped(it: ScriptedReplica) -> None:
    it.hold("a")
    it.start()
    it.now_s = 6
    it.confirm(1, 1)
    it.receive("a", 2)
    it.confirm(2, 2, after=2, pin="other")
    it.step("reclaim")
    _expect(it.confirm(2, 2, after=2, pin="other")["recalled"], [2])
    _expect(it.core.window.pin, "other")
    it.confirm(3, 2, after=2, floor=1, pin="other")
    _expect(it.core.window.mode, "draining")


@SCRIPTS.append
def _an_acknowledgement_by_the_former_owner_hides_no_missing_message(it: ScriptedReplica) -> None:
    it.receive("ab", 2, after=2, count=2)
    it.confirm(3, 3, after=2)
    it.confirm(3, 2, after=2)
    _expect(it.start(), [])


@SCRIPTS.append
def _a_message_below_the_ack_floor_hides_no_missing_message(it: ScriptedReplica) -> None:
    it.receive("a", after=2, count=2)
    it.confirm(2, 1, after=1, floor=1)
    _expect(it.start(), [])


@SCRIPTS.append
def _a_busy_document_is_acknowledged_in_two_round_trips(it: ScriptedReplica) -> None:
    it.hold("aaaa")
    _expect(it.start(), [[1, 2, 3]])
    it.step("succeed", 0)
    for seqs in ([1, 2], [3]):
        _expect((it.start(), it.step("acknowledge")), ([], seqs))
        it.step("remove", seqs)
    _expect(it.start(), [[4]])


@SCRIPTS.append
def _a_shutdown_without_a_handover_note_makes_no_suspects(it: ScriptedReplica) -> None:
    it.metadata = {"mnc.progress": "4 0 0 2 0"}
    it.receive("ab", after=4, count=3)
    it.confirm(2, 2, after=4)
    _expect(it.start(), [[1, 2]])


@SCRIPTS.append
def _a_repeated_change_is_followed_by_its_documents_later_ones(it: ScriptedReplica) -> None:
    it.hold("aab")
    it.start()
    it.step("succeed", 0)
    it.now_s = 40
    it.confirm(3, 3, after=1)
    it.receive("a", after=4, count=3)
    it.receive("ab", 2, after=4, count=2)
    it.metadata = {"mnc.handover": "1-1:1"}
    it.confirm(3, 3, after=4)
    _expect((it.start(), it.step("acknowledge")), ([[1, 2]], [3]))


@SCRIPTS.append
def _crashes_do_not_use_up_the_retries_of_a_change_that_fails(it: ScriptedReplica) -> None:
    it.receive("a", after=2, count=3)
    it.confirm(1, 1, after=2)
    it.start()
    _expect(it.step("fail", {"call": 0, "standby": False})["gives_up"], expected=False)


@SCRIPTS.append
def _a_delivery_that_is_older_than_all_readings_has_no_lease(it: ScriptedReplica) -> None:
    it.confirm(1, 1)
    it.confirm(1, 1)
    it.hold("a")
    _expect(it.start(), [])


@SCRIPTS.append
def _an_outdated_state_justifies_no_recall(it: ScriptedReplica) -> None:
    it.hold("a")
    it.now_s = it.answer_takes_s = 5
    _expect(it.confirm(2, 2)["recalled"], [])


@SCRIPTS.append
def _a_reclaimed_pin_proves_no_claim(it: ScriptedReplica) -> None:
    it.hold("a")
    it.start()
    it.confirm(2, 2, pin="other")
    it.step("reclaim")
    it.confirm(2, 2, pin="other")
    it.step("receive", [2, 3, 2, "b", "other"])
    it.confirm(2, 2, after=1, pin="other")
    _expect(it.start(), [[2]])
    it.step("remove", [1, 2])
    _expect(it.confirm(3, 1, after=1, floor=2, pin="other")["recalled"], [])


@SCRIPTS.append
def _the_newest_change_of_an_order_key_is_acknowledged_last(it: ScriptedReplica) -> None:
    it.hold(["a/X", "b/X", "c/Y", "d/X", "d/Z", "e/Z", "f/W"])
    _expect(it.start(), [[1, 2, 3], [7]])
    it.step("succeed", 0)
    _expect(it.step("acknowledge"), [1, 3])


@SCRIPTS.append
def _a_rate_limit_pauses_for_at_most_an_hour(it: ScriptedReplica) -> None:
    it.hold("ab")
    it.start()
    it.step("limit_rate", {"call": 0, "wait_s": 1e9})
    _expect(it.step("start"), [[], 3600])


@SCRIPTS.append
def _a_shared_end_is_only_passed_once_the_partitions_agree(it: ScriptedReplica) -> None:
    it.hold("a]b")
    _expect(it.start(), [[1]])
    it.step("fail", {"call": 0, "standby": False})
    _expect((it.start(), it.start()), ([[2]], []))
    _expect(it.step("agree_to_pass", [2, True]), [True, False, False])
    _expect(it.start(), [[3]])
    it.receive("c<", 4)
    _expect((it.step("agree_to_pass", [2, True]), it.step("acknowledge")), ([True, True, True], []))
    it.step("succeed", 2)
    _expect((it.step("agree_to_pass", [2, False]), it.start()), ([True, False, False], []))


@SCRIPTS.append
def _a_stream_is_only_new_if_it_begins_after_the_last_look(it: ScriptedReplica) -> None:
    def time(second: int) -> str:
        return f"2026-01-01T00:00:{second:02}Z"

    def stream(created: int, first: int | None, now: int) -> Mapping[str, Any]:
        limits = dict.fromkeys(("max_age", "max_msgs", "max_bytes", "max_msgs_per_subject"), 0)
        state = {"first_seq": 1, "last_seq": 1, "first_ts": time(first or 0)}
        return {
            "config": limits | {"discard": "old", "retention": "limits"},
            "state": state | {"messages": int(first is not None)},
            "created": time(created),
            "ts": time(now),
        }

    for created, first, seen, expected in (
        (1, 30, 0, "same"),  # retention has removed all that the replica saw
        (30, 31, 0, "new"),
        (30, None, 0, "new"),  # an empty stream
        (5, 2, 0, "copy"),  # a mirror
        (30, 2, 0, "copy"),  # a backup
        (5, 15, 15, "copy"),  # the mirror begins with a message that was delivered since
        (5, 16, 15, "new"),
    ):
        former, now = stream(1, 2, now=10), stream(created, first, now=40)
        found = it.step("compare_streams", {"former": former, "seen": time(seen), "now": now})
        _expect(found, expected)
