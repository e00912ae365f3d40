"""A worker replica decides whether a failure is caused by the change or by its own handler."""

from types import SimpleNamespace

from mnc_client.worker.health import Health


def _delivery(seq, attempt=1, headers=()):
    return SimpleNamespace(
        seq=seq, headers=headers, attempt=attempt, consumer_seq=seq * 100 + attempt
    )


def test_a_worker_replica_hands_a_repeatedly_failing_change_to_a_standby():
    """After failing six times on one change, a replica lets an idle replica try the change.

    Replicas are the processes of a Python client worker, which consume the stream and call the
    user's handler. The fault may lie with the replica and not with the change, even if the replica
    handled earlier changes successfully.
    """
    health = Health()
    health.succeed()
    passes = [health.passes_on(health.fail(_delivery(1)), standbys=1) for _ in range(8)]
    assert passes == [False] * 5 + [True, True, False]


def test_failing_changes_are_not_handed_to_a_standby_if_another_change_succeeds():
    """A replica keeps retrying failed changes itself if its handler has since succeeded on another.

    Replicas are the processes of a Python client worker, which consume the stream and call the
    user's handler. The success shows that the replica works, so passing the changes to an idle
    replica wouldn't help.
    """
    health = Health()
    health.fail(_delivery(1))
    health.fail(_delivery(2))
    health.succeed()
    assert not any(health.passes_on(health.fail(_delivery(it)), 1) for it in [1, 2] * 10)


def test_a_worker_replica_with_no_successes_lets_a_peer_try_before_giving_up():
    """A worker process whose handler has never succeeded doesn't give up on a change by itself.

    The fault may lie with that process (a replica) and not with the change. The replica may give up
    only after another replica has tried the change, or after 70 s without any sign of another
    replica. A redelivery that is only due to a handover between replicas doesn't count as a try.
    """
    health = Health()
    health.peer_seen_at_s = 0
    failures = health.fail(_delivery(1))
    assert not health.may_give_up(failures, _delivery(1), now_s=60)
    assert health.may_give_up(failures, _delivery(1), now_s=70)
    assert health.may_give_up(health.fail(_delivery(1, 3)), _delivery(1, 3), now_s=60)
    inherited = _delivery(2, attempt=2, headers={"Nats-Pin-Id": "pin"})
    assert not health.may_give_up(health.fail(inherited), inherited, now_s=60)
