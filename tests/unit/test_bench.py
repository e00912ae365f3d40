"""The arithmetic of the benches, and their help."""

import re
from collections import Counter
from importlib import import_module
from pathlib import Path

import pytest
from bench.aged import ratio
from bench.figures import percentile
from bench.open_loop import THREADS, Load
from bench.placement import speed_up
from bench.workload import Workload
from click.testing import CliRunner

_ROOT = Path(__file__).parents[2]
_COMMANDS = {
    path.stem for path in _ROOT.glob("bench/*.py") if '__name__ == "__main__"' in path.read_text()
}
_STARTED_BY_OTHERS = {"naive", "naive_trio", "traced_serve"}


def test_the_manual_cites_each_bench():
    """Its figures can be measured again, and no bench measures what nobody reads."""
    cited = re.findall(r"`\.scripts/bench (\w+)", (_ROOT / "docs/performance.md").read_text())
    assert set(cited) == _COMMANDS - _STARTED_BY_OTHERS


@pytest.mark.parametrize("name", sorted(_COMMANDS))
@pytest.mark.slow
def test_a_bench_has_help(name):
    """It can be imported without further packages."""
    answer = CliRunner().invoke(import_module(f"bench.{name}").main, ["--help"])
    assert answer.exit_code == 0, answer.output


def test_a_percentile_is_a_measured_value():
    """It has the nearest rank."""
    ordered = range(1, 1001)
    found = [percentile(ordered, share) for share in (0, 0.5, 0.99, 0.999, 1)]
    assert found == [1, 500, 990, 999, 1000]


def test_a_ratio_of_reads_ignores_how_full_the_last_block_is():
    """A nearly empty block against a full one is no growth, but many blocks are."""
    assert ratio(100_000, 8_000_000) == 1
    assert ratio(100_000, 40_000_000) > 2
    assert ratio(200_000_000, 2_000_000_000) == 10


def test_latency_counts_from_the_due_time():
    """A late writer doesn't shorten it, the warm-up doesn't count, and no document is missing."""
    load = Load(per_s=2, seconds=1, warm_up_s=1, first=70)
    seen = [(70, 100.9), (71, 101.0), (72, 101.2), (73, 102.25)]
    assert load.latencies_s(seen, 100) == pytest.approx([0.2, 0.75])
    with pytest.raises(ValueError, match="1 of 4"):
        load.latencies_s(seen[1:], 100)


def test_the_busiest_instance_limits_the_rate():
    """All are done when the one with the most work is."""
    owners = {"a": "x", "b": "x", "c": "y"}
    assert speed_up(owners, {"a": 1, "b": 1, "c": 2}) == pytest.approx(2)
    assert speed_up(owners, {"a": 2, "b": 1, "c": 1}) == pytest.approx(4 / 3)


def test_the_realistic_workload_is_what_the_manual_says():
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


def test_every_write_of_the_realistic_workload_finds_its_document():
    """Otherwise it causes no event. Only the requests of one thread have a fixed order."""
    workload = Workload()
    threads = {it.document: it.number % THREADS for it in workload.existing}
    for index, request in enumerate(workload.requests(10_000)):
        for write in request.writes:
            if write.operation == "insert":
                threads[write.document] = index % THREADS
            assert threads[write.document] == index % THREADS
            if write.operation == "delete":
                del threads[write.document]
