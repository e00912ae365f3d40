"""The calculations, workloads and help of the benchmarks."""

import re
from collections import Counter
from importlib import import_module
from pathlib import Path
from statistics import mean, stdev

import pytest
from bench.figures import RAW, percentile, print_medians, with_ratio_to_raw
from bench.open_loop import THREADS, Load
from bench.placement import speed_up
from bench.worker_history import Call, History, Write
from bench.workload import Workload
from click.testing import CliRunner

_ROOT = Path(__file__).parents[2]
_COMMANDS = {
    path.stem for path in _ROOT.glob("bench/*.py") if '__name__ == "__main__"' in path.read_text()
}
_STARTED_BY_OTHERS = {"naive", "naive_trio"}


def test_the_manual_cites_every_benchmark():
    """Every cited benchmark exists, so figures can be reproduced, and no benchmark is unused."""
    pages = "".join((_ROOT / it).read_text() for it in ("docs/performance.md", "docs/dev/tools.md"))
    cited = re.findall(r"`\.scripts/bench (\w+)", pages)
    assert set(cited) == _COMMANDS - _STARTED_BY_OTHERS


@pytest.mark.parametrize("name", sorted(_COMMANDS))
@pytest.mark.slow
def test_each_benchmark_has_help(name):
    """Running `--help` also shows that the benchmark can be imported without extra packages."""
    answer = CliRunner().invoke(import_module(f"bench.{name}").main, ["--help"])
    assert answer.exit_code == 0, answer.output


def test_percentiles_use_the_nearest_rank_method():
    """A percentile is always one of the measured values, never an interpolation."""
    ordered = range(1, 1001)
    found = [percentile(ordered, share) for share in (0, 0.5, 0.99, 0.999, 1)]
    assert found == [1, 500, 990, 999, 1000]


def test_a_printed_ratio_is_the_quotient_of_the_printed_rates(capsys):
    """The median of each round's own ratio would be 0.50 here."""
    rounds = {RAW: [[400], [1000], [1800]], "mnc": [[200], [750], [900]]}
    print_medians("Backlog", {"rate": "{:.0f}", "ratio": "{:.2f}"}, with_ratio_to_raw(rounds))
    cells = re.findall(r"[\d.]+", capsys.readouterr().out)
    assert cells == ["1000", "1.00", "750", "0.75"]


def test_latency_is_measured_from_the_scheduled_write_time():
    """Benchmarks measure from when a write was due, so a delayed load generator hides no latency.

    Writes during the warm-up are excluded, and a document that never arrives is an error.
    """
    load = Load(per_s=2, seconds=1, warm_up_s=1, first=70)
    dues_s = [load.due_s(call) for call in range(4)]
    assert [due_s >= load.warm_up_s for due_s in dues_s] == [False, False, True, True]
    seen = [(70 + call, 100 + dues_s[call] + s) for call, s in enumerate([9, 9, 0.75, 0.2])]
    assert load.latencies_s(seen, 100) == pytest.approx([0.2, 0.75])
    with pytest.raises(ValueError, match="1 of 4"):
        load.latencies_s(seen[1:], 100)


def test_writes_arrive_at_random_but_at_the_nominal_rate():
    """Evenly spaced writes favour a connector that blocks for less than the gap between two."""
    load = Load(per_s=100, seconds=20, warm_up_s=0)
    gaps_s = [load.due_s(call + 1) - load.due_s(call) for call in range(load.calls)]
    assert (min(gaps_s) >= 0, mean(gaps_s)) == (True, pytest.approx(0.01, rel=0.01))
    assert stdev(gaps_s) == pytest.approx(0.01, rel=0.1)


def test_the_speedup_of_a_cluster_is_limited_by_its_busiest_instance():
    """The benchmark's speedup is the cluster's total work divided by the busiest instance's."""
    owners = {"a": "x", "b": "x", "c": "y"}
    assert speed_up(owners, {"a": 1, "b": 1, "c": 2}) == pytest.approx(2)
    assert speed_up(owners, {"a": 2, "b": 1, "c": 1}) == pytest.approx(4 / 3)


def test_the_realistic_workload_has_the_documented_mix_of_writes():
    writes = [
        (write, request.is_transaction)
        for request in Workload().requests(10_000)
        for write in request.writes
    ]
    operations = Counter(write.operation for write, _ in writes)
    expected = {"insert": 3000, "update": 6000, "delete": 1000}
    assert operations == pytest.approx(expected, rel=0.1)
    assert sum(is_transaction for _, is_transaction in writes) == 2000
    collections = Counter(write.collection for write, _ in writes)
    assert len(collections) == 50
    assert max(collections.values()) == pytest.approx(2200, rel=0.1)


def test_every_update_and_delete_of_the_realistic_workload_targets_an_existing_document():
    """A benchmark write that matched no document would produce no change event.

    All writes to one document are given to the same thread, so an update can't run before the
    insert or after the delete.
    """
    workload = Workload()
    threads = {it.document: it.number % THREADS for it in workload.existing}
    for index, request in enumerate(workload.requests(10_000)):
        for write in request.writes:
            if write.operation == "insert":
                threads[write.document] = index % THREADS
            assert threads[write.document] == index % THREADS
            if write.operation == "delete":
                del threads[write.document]


def _call(ended_at, versions, outcome="handled"):
    """Return a call of half a second with these versions of document 7."""
    return Call(outcome, ended_at - 0.5, ended_at, [Write(7, it) for it in versions])


@pytest.mark.parametrize(
    ("calls", "violation"),
    [
        ([_call(2, [3]), _call(1, [1, 2])], None),
        ([_call(1, [1, 2, 3]), _call(2, [2, 3, 4])], None),
        ([_call(1, [1]), _call(2, [2], "given up"), _call(3, [3])], None),
        ([_call(1, [1]), _call(2, [2], "failed"), _call(3, [3])], "version 3 follows 1"),
        ([_call(1, [1, 3, 2, 3])], "version 3 follows 1"),
        ([_call(1, [1, 2, 3]), _call(2, [2, 4])], "version 4 follows 2"),
        ([_call(1, [1]), _call(1.2, [2])], "version 2 overlaps 1"),
        ([_call(1, [1, 2]), _call(2, [1])], "ends with version 1 instead of 2"),
    ],
)
def test_the_bad_day_tells_redelivery_from_a_broken_order(calls, violation):
    expected = [f"document 7: {violation}"] if violation else []
    assert History(calls).order_violations() == expected


def test_failures_and_duplicates_do_not_end_a_pause_of_the_bad_day():
    history = History([_call(1, [1]), _call(3, [1]), _call(5, [2], "failed"), _call(8, [2])])
    assert history.longest_pause_s(0, 10) == 7
    assert history.longest_pause_s(0, 20) == 12
    assert history.per_second(0, 10) == 0.2


def test_a_short_burst_is_not_a_return_to_full_speed():
    history = History(_call(second, [second]) for second in (1, 2, 3, *range(30, 40)))
    assert history.time_to_reach_s(0.8, for_s=5, start=0, end=40) == 30
    assert history.time_to_reach_s(0.8, for_s=5, start=0, end=34) is None
