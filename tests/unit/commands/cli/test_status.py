"""`mnc status` renders the `/status` response as tables or as tab-separated lines."""

import json
from io import StringIO

import pytest
from rich.console import Console

from mnc.commands.cli.status import read_answer
from mnc.commands.cli.status_lines import plain_status, sections
from mnc.commands.cli.status_terminal import terminal_status
from mnc.errors import InstanceError, Reason
from mnc.problems import Kind, Problem
from mnc.telemetry.status import Status, as_trouble

_A, _B, _C = "a" * 32, "b" * 32, "c" * 32

_ALONE = {
    "version": "1.2.3",
    "uptime_s": 3725.4,
    "database": "shop",
    "stream": "cs",
    "publishing": {"mode": "atomic", "not_promised": []},
    "ready": True,
    "streams": [],
    "oplog": {"window_s": None, "is_untruncated": False, "discovery_time_left_s": None},
    "reasons": [],
    "warnings": [],
    "troubles": [],
    "cluster": None,
    "nats_error": None,
    "loop": {"longest_s": 0.0714, "during": "some.task"},
    "collections": [
        {
            "collection": "shop.users",
            "state": "capturing",
            "reason": None,
            "events_captured": 1300,
            "events_published": 1200,
            "events_checkpointed": 1180,
            "events_dead_lettered": 5,
            "dead_letters": 2,
            "lag_s": 0.0041,
        }
    ],
}

_FORMED = {
    "strangers": {"d": "another size"},
    "node": _A,
    "group": "g",
    "role": "leader",
    "term": 3,
    "leader": _A,
    "commit_index": 41,
    "members": [
        {"node": _A, "name": "mnc-0", "joined": True, "votes": True},
        {"node": _B, "name": "mnc-1", "joined": True, "votes": True, "silent_since": "03:02:01"},
        {"node": _C, "name": None, "joined": False, "votes": False},
    ],
    "assignment": [
        {"collection": "movies", "owner": _B, "epoch": 8, "heir": _A},
        {"collection": "users", "owner": "gone", "epoch": 7, "heir": None},
    ],
}


def _lines(status, reasons=()):
    return list(
        plain_status(list(sections(read_answer(Status, json.dumps(status).encode()), reasons)))
    )


def _shown(status, *, width=100, **options):
    out = StringIO()
    found = read_answer(Status, json.dumps(status).encode())
    Console(file=out, width=width).print(terminal_status(found, **options))
    return out.getvalue()


def test_the_status_of_a_single_instance_has_no_cluster_section():
    """The output lists only the instance, its streams and its collections."""
    others = {"payments": {"mode": "chained"}, "clicks": {"mode": None}}
    assert _lines({**_ALONE, "other_streams": others}) == [
        "instance\tready\tready",
        "instance\twarning\t2 dead letters; run `mnc dead-letters` to see why",
        "instance\tversion\t1.2.3",
        "instance\tuptime\t1:02:05",
        "instance\tstream\tcs, atomic",
        "instance\tstream\tpayments, chained",
        "instance\tstream\tclicks, not found yet",
        "instance\tlongest stall\t71 ms, in some.task",
        "collections of this instance\tusers\tcapturing\t1,300\t1,200\t1,180\t2\t4 ms",
    ]


def test_status_shows_why_an_instance_is_not_ready():
    """Each reason gets its own line, with the collection's name written as in the settings."""
    lines = _lines(
        {**_ALONE, "ready": False}, ["shop.users is starting", "crm.a.b is", "shop.a.b is"]
    )
    assert lines[:4] == [
        "instance\tready\tnot ready",
        "instance\treason\tusers is starting",
        "instance\treason\tcrm.a.b is",
        "instance\treason\tshop.a.b is",
    ]


def test_status_shows_the_members_and_collections_of_the_whole_cluster():
    """Problems on other instances are listed first, and members are shown by name where known."""
    (users,) = _ALONE["collections"]
    reason = "shop.movies is in an unknown state"
    silent = {"collection": "shop.movies", "owner": "mnc-1", "state": "unknown", "reason": reason}
    snapshot = {"state": "copying", "snapshot": {"documents": 1200, "estimated": 5000}}
    carts = {**users, **snapshot, "collection": "shop.carts", "owner": "mnc-2"}
    lines = _lines({**_ALONE, "cluster": _FORMED, "other_collections": [carts, silent]})
    title = "collections of other instances"
    assert [line for line in lines if not line.startswith("instance\t")] == [
        "trouble of other instances\tmnc-1\tmovies is in an unknown state",
        f"cluster\tnode\t{_A}",
        "cluster\tgroup\tg",
        "cluster\trole\tleader",
        "cluster\tterm\t3",
        "cluster\tleader\tmnc-0",
        "cluster\tcommit index\t41",
        "cluster\tstranger\td: another size",
        f"members\tmnc-0\t{_A}\tvotes\tleader\tjoined",
        f"members\tmnc-1\t{_B}\tvotes\t\tsilent since 03:02:01",
        f"members\t{_C}\t{_C}\tspare\t\t",
        "assignment\tmovies\tmnc-1\t8\tmnc-0",
        "assignment\tusers\tgone\t7\t-",
        "collections of this instance\tusers\tcapturing\t1,300\t1,200\t1,180\t2\t4 ms",
        f"{title}\tcarts\tcopying 1,200 of 5,000\t1,300\t1,200\t1,180\t2\t4 ms\tmnc-2",
        f"{title}\tmovies\tunknown\t-\t-\t-\t-\t-\tmnc-1",
    ]


def test_status_lists_mismatched_instances_before_the_cluster_has_formed():
    """`mnc status` lists instances that can't join, for example because their cluster size differs.

    Such an instance may be the reason why the cluster hasn't formed.
    """
    cluster = {"strangers": {"d": "another size"}, "node": _A, "group": None}
    assert [line for line in _lines({**_ALONE, "cluster": cluster}) if "cluster" in line] == [
        f"cluster\tnode\t{_A}",
        "cluster\tgroup\tnone yet",
        "cluster\tstranger\td: another size",
    ]


def test_status_summarizes_problems_that_many_collections_share():
    """A shared warning appears once, and a list of 1,000 affected collections is cut to ten."""
    users = {**_ALONE["collections"][0], "dead_letters": 0, "checkpoint_error": "no primary"}
    silent = {"collection": "shop.a", "owner": "mnc-1", "state": "unknown", "reason": "shop.a is"}
    status = {"collections": [users, users], "other_collections": [users, *[silent] * 1000]}
    lines = _lines({**_ALONE, "cluster": _FORMED, **status})
    assert [line for line in lines if "\twarning\t" in line] == [
        "instance\twarning\tcheckpoints can't be written: no primary",
    ]
    troubles = [line for line in lines if line.startswith("trouble")]
    assert len(troubles) == 11
    assert troubles[-1].endswith("and 990 more collections")


def test_status_prints_markup_and_control_characters_as_plain_text():
    """The text comes from another process, and must not be able to control the terminal."""
    status = {
        **_ALONE,
        "stream": "a\x1b[2Jb\tc\nd",
        "cluster": _FORMED,
        "troubles": [as_trouble(Problem(Kind.NO_QUORUM, "it is [red]down"))],
    }
    shown = _shown(status)
    assert "it is [red]down" in shown
    assert max(map(len, _shown(status, width=60).splitlines())) <= 60
    for text in ("\n".join(_lines(status)), shown):
        assert "a\\x1b[2Jb\\tc\\nd" in text
        assert "\x1b" not in text


def _words(status, **options):
    return [" ".join(line.split()) for line in _shown(status, width=140, **options).splitlines()]


def test_terminal_output_lists_problems_first():
    """Failing collections of any instance precede healthy ones, and a shared error appears once."""
    (users,) = _ALONE["collections"]
    trouble = as_trouble(Problem(Kind.MONGO_UNAVAILABLE, Reason("no primary", "elect one")))
    failing = [
        {**users, "collection": f"shop.{name}", "owner": "mnc-1", "state": "restarting"}
        | {"reason": f"shop.{name} failed", "troubles": [trouble]}
        for name in ("x", "y")
    ]
    lines = _words({**_ALONE, "cluster": _FORMED, "other_collections": failing})
    assert lines[:2] == ["Problems", "critical x, y: no primary; elect one [mongo_unavailable]"]
    assert [line.split()[:2] for line in lines[lines.index("Collections") + 2 :][:3]] == [
        ["x", "restarting"],
        ["y", "restarting"],
        ["users", "capturing"],
    ]


def test_an_instance_that_waits_to_join_does_not_claim_to_have_no_collections():
    cluster = {"node": _A, "group": None, "waits_to_join": True}
    status = {**_ALONE, "collections": [], "cluster": cluster}
    assert "cluster\tstate\twaiting to join" in _lines(status)
    assert "unknown while this instance waits to join its cluster" in _shown(status)


def test_terminal_output_shows_raft_details_only_on_request():
    """Without --raft, one line summarizes the cluster."""
    status = {**_ALONE, "cluster": _FORMED}
    details = {"term 3", "commit index 41", "Members", "Assignment"}
    assert "cluster 3 members, leader mnc-0; --raft shows details" in _words(status)
    assert details.isdisjoint(_words(status))
    assert details.issubset(_words(status, shows_raft=True))


@pytest.mark.parametrize(
    ("nats_error", "reason", "state"),
    [
        ("connection refused", None, "waiting for NATS"),
        ("connection refused", "shop.users can't publish", "waiting for NATS"),
        (None, "shop.users can't publish", "stalled"),
    ],
)
def test_a_collection_that_cannot_publish_is_not_shown_as_capturing(nats_error, reason, state):
    """`mnc status` shows `waiting for NATS` or `stalled` instead of the healthy state `capturing`.

    The collection's change stream is still open, but its events aren't reaching NATS.
    """
    users = {**_ALONE["collections"][0], "reason": reason, "lag_s": 0}
    shown = "\n".join(_words({**_ALONE, "nats_error": nats_error, "collections": [users]}))
    assert f"users {state} 1,300" in shown
    assert "capturing" not in shown
    assert "caught up" not in shown


@pytest.mark.parametrize(
    ("answer", "place"),
    [
        (b"<html>", ""),
        (b"{}", "version"),
        (json.dumps({**_ALONE, "uptime_s": "soon"}).encode(), "uptime_s"),
        (json.dumps({**_ALONE, "collections": [{}]}).encode(), "collections.0.collection"),
        (json.dumps({**_ALONE, "uptime_s": 1e300}).encode(), "uptime_s"),
        (b"[" * 100_000, ""),
    ],
)
def test_a_malformed_status_response_is_an_error(answer, place):
    """The error names the invalid field, but doesn't quote the response."""
    with pytest.raises(InstanceError) as caught:
        read_answer(Status, answer)
    assert place in caught.value.message
    assert "soon" not in str(caught.value)
    assert caught.value.remedy


def test_subject_counts_are_printed_on_separate_lines():
    """In plain `mnc status` output, a stream's number of subjects gets its own `subjects` line.

    An extra column in the `streams` line would break scripts.
    """
    usage = {"bytes": 9, "payload_bytes": 0, "max_bytes": None, "max_age_s": None, "replicas": 3}
    usage |= {"oldest_event_age_s": None, "full_in_s": None}
    streams = [{"stream": "cs", "subjects": 1_200_000, **usage}]
    status = {**_ALONE, "streams": streams}
    assert _lines(status)[-2:] == [
        "streams\tcs\t9 B\t0 B\t-\t-\t3",
        "subjects\tcs\t1,200,000",
    ]
    assert "1,200,000" in _shown(status)


def test_the_status_of_1000_collections_fits_on_one_screen_with_problems_first():
    (users,) = _ALONE["collections"]
    many = [{**users, "collection": f"shop.c{n}", "recent": {"per_s": 2}} for n in range(1000)]
    ending = Problem(Kind.OPLOG_ENDING, state="has about 3 h left")
    many[-1] |= {"state": "paused", "oplog_time_left_s": 10800, "troubles": [as_trouble(ending)]}
    oplog = {"window_s": 86400, "is_untruncated": False, "discovery_time_left_s": None}
    status = {**_ALONE, "collections": many, "oplog": oplog}
    lines = _words(status)
    assert lines[1].startswith("critical c999 has about 3 h left: unpublished changes")
    summary = {"collections 999 capturing, 1 paused", "rate 2,000.0 events/s", "oplog window 24 h"}
    assert summary <= {*lines[:10]}
    assert "c999 paused 1,300 1,200 1,180 2 4 ms 3 h" in lines
    assert len(lines) < 45
    assert len(_words(status, shows_all=True)) > 1000
    assert "time left in the oplog\tc999\t3 h" in _lines(status)


def test_a_stream_that_the_instance_has_not_used_yet_is_not_shown_as_missing():
    """If the stream exists, `mnc status` describes it as `not used by this instance yet`."""
    usage = {"bytes": 9, "payload_bytes": 0, "max_bytes": None, "max_age_s": None, "replicas": 3}
    usage |= {"stream": "cs", "subjects": 0, "oldest_event_age_s": None, "full_in_s": None}
    usage["consumers"] = [{"name": "mailer", "backlog": 1050, "time_left_s": 60}]
    lines = _lines({**_ALONE, "publishing": {"mode": None}, "streams": [usage]})
    assert "instance\tstream\tcs, not used by this instance yet" in lines
    assert "consumers\tcs\tmailer\t1,050\t60 s" in lines


def test_pending_requests_are_listed_before_the_latest_outcomes():
    """A terminal cuts long tables, and thousands of collections may each have an old outcome."""
    requests = [
        {"action": "snapshot", "state": "cancelled", "count": 16000, "ended_at": "2026-03-01"},
        {"action": "rewind", "state": "failed", "ended_at": "2026-03-02", "error": "too late"},
        {"action": "snapshot", "state": "running", "count": 5},
        {"action": "pause", "state": "waiting"},
    ]
    status = _ALONE | {"collections": [_ALONE["collections"][0] | {"requests": requests}]}
    assert _lines(status)[-4:] == [
        "requests\tusers\tsnapshot\trunning\t5\t-\t-",
        "requests\tusers\tpause\twaiting\t-\t-\t-",
        "requests\tusers\trewind\tfailed\t-\t2026-03-02\ttoo late",
        "requests\tusers\tsnapshot\tcancelled\t16,000\t2026-03-01\t-",
    ]
    assert "users snapshot cancelled 16,000" in " ".join(_shown(status).split())
