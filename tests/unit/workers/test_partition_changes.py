"""The history in the markers tells exactly whom a sequence of partition settings affects."""

import json
import random
from itertools import pairwise

import pytest
from generate.layout_vectors import without_periods
from tests.support.subject_shapes import SHAPES, positions_in, with_partitions
from tests.unit.workers.listings import listed

from mnc.encode.subject import SubjectTemplate
from mnc.model import Epoch, ResumeToken, StreamSeq
from mnc.nats.config.subject_patterns import covers
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import MarkerContent, StoredMarker, whole_filter
from mnc.nats.markers.position_markers import placeholder_order
from mnc.nats.markers.subject_history import Partitioning, Shape, SubjectHistory
from mnc.position.model import Marker, Position
from mnc.workers.former_subjects import missed
from mnc.workers.layout import Layout
from mnc.workers.partition_changes import Teams, intact_ranges, order_warning

_DEFAULT = "{stream}.{collection}.{operation}.{id}"
_TENANTS = "{stream}.{database}.{collection}.{operation}.{id}"

_MARKER = Marker(position=Position(token=ResumeToken("82" + "0" * 16), epoch=Epoch(1)))


def _template(partitions):
    """Take the argument of `{partition:…}`, or a whole template."""
    if partitions.startswith("{stream}"):
        return SubjectTemplate(partitions, "shop")
    return SubjectTemplate(
        "{stream}.{collection}" + (partitions and f".{{partition:{partitions}}}")
    )


def _partitioning(partitions):
    template = _template(partitions)
    return Partitioning.of_events(template.matching("cs", "users"), template.partition_settings)


def _stored(partitions, history, *, last_event_seq, seq):
    template = _template(partitions)
    content = MarkerContent(
        _MARKER,
        events=template.matching("cs", "users"),
        previous=last_event_seq,
        settings=template.partition_settings,
        order=placeholder_order(template),
        history=history,
    )
    message = StreamMessage("cs_position.users", StreamSeq(seq), 0, {}, content.encode())
    return StoredMarker.decode(message)


def _events(partitions):
    return _template(partitions).matching("cs", "users")


def _shape(partitions):
    order = placeholder_order(_template(partitions))
    return Shape(_events(partitions), order, _partitioning(partitions))


def _history_for(marker, partitions, *, now_s=0, found_seq=0):
    return marker.history_for(_shape(partitions), now_s=now_s, found_seq=found_seq)


def _publish(*periods):
    """Publish some events with each setting. The first ends at the time 10, the next at 20."""
    history, events = SubjectHistory(_shape(periods[0][0]), 0), []
    for number, (partitions, count) in enumerate(periods, 1):
        events += [_partitioning(partitions)] * count
        if number < len(periods):
            marker = _stored(partitions, history, last_event_seq=len(events), seq=len(events) + 1)
            history = _history_for(marker, periods[number][0], now_s=10 * number)
    return history, events


@pytest.mark.parametrize("seed", [0])
def test_the_history_knows_the_last_event_with_other_partitions_and_only_true_ranges(seed):
    rng, choices = random.Random(seed), ["8", "16", "8:key", "8:customer", ""]
    for _ in range(200):
        periods = [(rng.choice(choices), rng.choice([0, 1, 3])) for _ in range(rng.randint(1, 7))]
        history, events = _publish(*periods, (rng.choice(choices), 0))
        assert len(history.periods) <= 3 * len(choices)
        for own in map(_partitioning, choices[:-1]):
            if own == history.present.partitioning:
                others = [seq for seq, it in enumerate(events, 1) if it != own]
                assert history.others_until(own) == max(others, default=0), periods
            for after, until in intact_ranges(history, Layout(*own)):
                assert {*events[after : int(min(until, len(events)))]} <= {own}, periods


@pytest.mark.parametrize("shape", SHAPES)
def test_after_a_revert_the_events_name_what_a_worker_without_partitions_has_missed(shape):
    """The header is there exactly if the worker's filter doesn't match the events in between."""
    whole = whole_filter(_events(shape), "cs_position.users", "shop")
    partitioned = [with_partitions(shape, "16", position) for position in positions_in(shape)]
    for between in (*partitioned, *SHAPES):
        is_missed = not covers(whole, _events(between))
        history, _ = _publish((shape, 20), (between, 30), (shape, 0))
        expected = "Mnc-Other-Subjects: 50\r\n" if is_missed else ""
        assert history.header_lines(whole) == expected, between
        for preexisting_seq in (20, 50):
            worker = listed(subject=whole, notes={"mnc.floor": str(preexisting_seq)})
            assert bool(missed(worker, history)) == (is_missed and preexisting_seq < 50), between

        unused, _ = _publish((shape, 20), (between, 0), (shape, 0))
        assert not unused.header_lines(whole), between


@pytest.mark.parametrize(
    ("subject", "created_s", "is_missed"),
    [
        ("cs.users.>", 0, False),
        ("cs.users.*.*", 0, True),
        ("cs.users.insert.>", 0, True),
        ("cs.users.insert.>", 25, False),
        ("cs.orders.*.*", 0, False),
    ],
)
def test_a_plain_consumer_misses_the_events_of_reverted_partitions_outside_of_its_filter(
    subject, created_s, is_missed
):
    history, _ = _publish((_DEFAULT, 1), (with_partitions(_DEFAULT, "4", 2), 1), (_DEFAULT, 0))
    plain = listed(subject=subject, is_plain=True, created_s=created_s)
    assert bool(missed(plain, history)) == is_missed


@pytest.mark.parametrize(
    ("subject", "first_seq", "reverted", "is_missed"),
    [
        ("cs.users.>", 1, True, True),
        ("cs.users.>", 51, True, False),
        ("cs.shop.users.*.*", 1, False, False),
    ],
)
def test_a_new_worker_has_a_gap_only_if_it_receives_events_from_before_the_other_subjects(
    subject, first_seq, reverted, is_missed
):
    """The events before a lasting change aren't a gap, even beside another collection's events."""
    history, _ = _publish((_DEFAULT, 20), (_TENANTS, 30), *[(_DEFAULT, 5)] * reverted)
    worker = listed(subject=subject, notes={"mnc.floor": "60"})
    assert bool(missed(worker, history, first_seq=first_seq)) == is_missed


@pytest.mark.parametrize(
    ("preexisting_seq", "first_seq", "is_missed"), [(20, 99, True), (50, 1, True), (50, 51, False)]
)
def test_a_worker_with_partitions_misses_other_partitions_although_its_filters_match_some(
    preexisting_seq, first_seq, is_missed
):
    """Events from before its creation only matter while the stream has them."""
    history, _ = _publish(("8", 20), ("4", 30), ("8", 5))
    notes = {
        "mnc.filter": "cs.users.{partition}",
        "mnc.count": "8",
        "mnc.floor": str(preexisting_seq),
    }
    assert bool(missed(listed(notes=notes), history, first_seq=first_seq)) == is_missed


def test_a_plain_consumer_misses_reverted_subjects_but_not_those_before_its_own():
    """A team may create the consumer for new subjects before the deploy."""
    reverted, _ = _publish((_DEFAULT, 1), (_TENANTS, 1), (_DEFAULT, 1))
    assert missed(listed(subject="cs.users.>", is_plain=True, created_s=0), reverted)
    lasting, _ = _publish((_DEFAULT, 1), (_TENANTS, 1), (_TENANTS + ".{partition:4}", 1))
    prepared = listed(subject="cs.shop.users.>", is_plain=True, created_s=0)
    assert not missed(prepared, lasting)


def _subjects_summary(history):
    """Return the last event of each filter that the collection has left at some time."""
    filters = [*(it.shape.events for it in history.periods), history.present.events]
    left = {old for old, new in pairwise(filters) if old != new}
    ordered = sorted(history.periods, key=lambda it: it.until_seq)
    return {it.shape.events: it.until_seq for it in ordered if it.shape.events in left}


@pytest.mark.parametrize("seed", [0])
def test_a_marker_with_only_the_summaries_keeps_them_and_its_headers(seed):
    """Earlier releases stored such markers."""
    rng = random.Random(seed)
    choices = [
        "8",
        "16",
        "8:key",
        "{stream}.{collection}.all",
        _DEFAULT,
        _TENANTS,
        _TENANTS + ".{partition:4}",
    ]
    for _ in range(300):
        periods = [(rng.choice(choices), rng.choice([0, 1, 3])) for _ in range(rng.randint(2, 6))]
        history = _publish(*periods)[0]
        field = json.loads(json.dumps(history.write()))["partitionHistory"]
        earlier, present = history.earlier, history.present
        if field is None:
            continue
        assert SubjectHistory.read(field, (), present) == history, periods
        field = without_periods(history) | {"subjects": _subjects_summary(history)}
        converted = SubjectHistory.read(field, earlier, present)
        assert {*converted.earlier} >= {*earlier}, periods
        again = _subjects_summary(converted)
        for subject, seq in field["subjects"].items():
            assert again.get(subject, 0) >= seq or subject == present.events, periods
        if present.partitioning.partitions > 1:
            own = present.partitioning
            assert converted.others_until(own) == history.others_until(own), periods
        whole = whole_filter(present.events, "cs_position.users", "shop")
        lines = history.header_lines(whole)
        if "Subjects" in lines and present.events in field["subjects"]:
            assert converted.header_lines(whole) == lines, periods


def test_a_marker_without_a_history_leaves_the_earlier_events_unknown():
    present = _partitioning("8")
    history = _stored("8", None, last_event_seq=70, seq=71).history
    assert (history.since_seq, history.others_until(present)) == (70, 0)


def test_the_events_of_a_broken_chain_count_for_the_partitions_that_ended():
    """They may follow the old marker, or slip in between the new owner's read and its marker."""
    old, new = (
        _stored("8", SubjectHistory(_shape("8"), 0), last_event_seq=70, seq=71),
        _partitioning("16"),
    )
    assert _history_for(old, "16", found_seq=75).others_until(new) == 75
    changed = _stored("16", _history_for(old, "16"), last_event_seq=70, seq=76)
    assert _history_for(changed, "16", found_seq=75).others_until(new) == 75
    assert _history_for(changed, "16", found_seq=80).others_until(new) == 70


@pytest.mark.parametrize(
    ("settings", "numbers", "created_s", "expected"),
    [
        (["4"], [2], 0, []),
        (["4", "8"], range(4), 0, [0, 1, 2, 3]),
        (["4", "8"], range(6), 0, [2, 3]),
        (["4", "8"], [2], 15, []),
        (["4", "6"], [0, 2, 4], 0, []),
        (["4", "2"], range(4), 0, []),
        (["4", "2"], [1, 2], 0, [2]),
        (["4:key", "4:customer"], range(4), 0, []),
        (["4:key", "4:customer"], [1], 0, [1]),
        (["2", "4", "2"], range(2), 0, [0, 1]),
        (["2", "4", "2"], range(2), 15, []),
        (["2", "4", "2", "4"], range(2), 0, [0, 1]),
        (["2", "", "2"], range(2), 0, [0, 1]),
    ],
    ids=str,
)
def test_a_plain_consumer_misses_events_if_its_keys_move_away_from_its_team(
    settings, numbers, created_s, expected
):
    def team(name, numbers):
        facts = {"is_plain": True, "created_s": created_s}
        return {
            it: listed(name=f"{name}-{it}", subject=f"cs.users.{it}", **facts) for it in numbers
        }

    own, (history, _) = team("team1", numbers), _publish(*((it, 1) for it in settings))
    teams = Teams([*own.values(), *team("team2", range(8)).values()])
    assert [number for number, it in own.items() if teams.misses(it, history)] == expected


@pytest.mark.parametrize(
    ("present", "window", "order", "is_lost"),
    [
        ("4:key", 9, "subject", False),
        ("", 9, "subject", True),
        ("", 1, "subject", False),
        ("", 9, "custom", False),
        ("8", 1, "subject", True),
        ("8:customer", 9, "subject", True),
    ],
)
def test_a_worker_is_warned_only_if_its_keys_can_overtake_each_other(
    present, window, order, is_lost
):
    own = {"mnc.filter": "cs.users.{partition}", "mnc.count": "8", "mnc.field": "key"}
    first = listed(window=window, notes=own | {"mnc.order": order})
    history, _ = _publish(("8:key", 1), (present, 1))
    assert bool(order_warning(first, Layout(*history.present.partitioning), history)) == is_lost
