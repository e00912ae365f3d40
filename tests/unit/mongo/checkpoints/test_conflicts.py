"""Which running connectors a new process stops for. `mnc check` and `mnc serve` share the rule."""

from datetime import UTC, datetime, timedelta

import pytest

from mnc.mongo.checkpoints.conflicts import StreamUser
from mnc.mongo.checkpoints.heartbeats import NO_STREAM, ConnectorConfig, Heartbeat

_NOW = datetime(2027, 1, 1, tzinfo=UTC)
_ALL, _MOST = ["*"], ["*", "!audit"]


def _single(watched, name="mnc"):
    return ConnectorConfig(watched, None, name)


def _cluster(watched, name="mnc"):
    return ConnectorConfig(watched, name, name)


def _stops(own, running, *, created="2", has_run=False, is_outsider=True):
    stored = [Heartbeat("cs", "2", _NOW, running.digest, running)]
    if has_run:
        stored.append(Heartbeat("cs", created, _NOW - timedelta(hours=1), own.digest, own))
    user = StreamUser(stream="cs", created=created, config=own, home="shop", collection="tokens")
    since = _NOW - timedelta(seconds=45)
    return bool([*user.reasons_to_stop(stored, since=since, is_outsider=is_outsider)])


@pytest.mark.parametrize(
    ("own", "running"),
    [
        (_cluster(_MOST), _single(_ALL)),
        (_cluster(_MOST), _single(_ALL, name=None)),
        (_single(_MOST), _cluster(_ALL)),
        (_single(_MOST), _single(_ALL)),
        (_cluster(_MOST), _cluster(_ALL)),
    ],
    ids=["growing", "growing from 0.7.0", "shrinking", "single", "cluster"],
)
def test_a_deploy_with_other_globs_is_no_second_connector(own, running):
    assert not _stops(own, running)


@pytest.mark.parametrize(
    ("own", "running"),
    [
        (_cluster(_MOST, "reports"), _single(_ALL)),
        (_single(_MOST, "reports"), _cluster(_ALL)),
        (_cluster(_MOST, "reports"), _cluster(_ALL)),
        (_cluster(["order_*"]), _single(["user_*"])),
    ],
)
def test_other_globs_stop_a_connector_with_another_name_or_no_common_collection(own, running):
    assert _stops(own, running)
    assert not _stops(own, running, has_run=True)


def test_only_an_outsider_stops_for_a_cluster_of_its_name_with_other_collections():
    own, running = _cluster(["orders"]), _cluster(["users"])
    assert _stops(own, running)
    assert not _stops(own, running, is_outsider=False)


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("created", [NO_STREAM, "1", "3"])
def test_on_other_nats_servers_only_an_older_stream_that_was_used_starts(created, has_run):
    stops = _stops(_single(_ALL), _single(_ALL), created=created, has_run=has_run)
    assert stops != (has_run and created == "1")
