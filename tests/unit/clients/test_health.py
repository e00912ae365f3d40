"""A replica gives up on a change only if it has reason to trust its own handler."""

from types import SimpleNamespace

from mnc_client.worker.health import Health


def _delivery(seq, attempt=1, headers=()):
    return SimpleNamespace(
        seq=seq, headers=headers, attempt=attempt, consumer_seq=seq * 100 + attempt
    )


def test_a_replica_that_breaks_after_a_success_passes_its_change_on():
    """In total order, it never gets to a second change that would show its own fault."""
    health = Health()
    health.succeed()
    passes = [health.passes_on(health.fail(_delivery(1)), standbys=1) for _ in range(8)]
    assert passes == [False] * 5 + [True, True, False]


def test_failing_changes_beside_successes_never_cause_a_handover():
    health = Health()
    health.fail(_delivery(1))
    health.fail(_delivery(2))
    health.succeed()
    assert not any(health.passes_on(health.fail(_delivery(it)), 1) for it in [1, 2] * 10)


def test_a_replica_without_a_success_waits_for_a_resting_one():
    health = Health()
    health.peer_seen_at_s = 0
    failures = health.fail(_delivery(1))
    assert not health.may_give_up(failures, _delivery(1), now_s=60)
    assert health.may_give_up(failures, _delivery(1), now_s=70)
    assert health.may_give_up(health.fail(_delivery(1, 3)), _delivery(1, 3), now_s=60)
    inherited = _delivery(2, attempt=2, headers={"Nats-Pin-Id": "pin"})
    assert not health.may_give_up(health.fail(inherited), inherited, now_s=60)
