"""No test gets lost between the scripts that select tests; see `tests/support/selection.py`."""

from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.selection import SMOKE_PATHS, add_markers, longest_first


class _Item:
    def __init__(self, path, fixtures="", markers=""):
        self.path = Path(__file__).parents[1] / path
        self.fixturenames, self.markers = fixtures.split(), set(markers.split())
        self.add_marker = self.markers.add

    def iter_markers(self):
        return [SimpleNamespace(name=it) for it in self.markers]


@pytest.mark.parametrize(
    ("path", "fixtures", "declared", "derived"),
    [
        ("unit/test_a.py", "", "", ""),
        ("contract/test_a.py", "nats_server", "", "nats"),
        ("contract/test_a.py", "", "mongodb", "sharded"),
        ("integration/commands/test_a.py", "mongods", "", "mongodb sharded slow"),
        ("integration/sink/test_a.py", "mongods nats_server", "sample", "nats"),
        ("faults/test_a.py", "start_own_mongod", "own_topology", "mongodb slow"),
        ("faults/test_kill.py", "", "sample", "smoke"),
        ("faults/test_kill.py", "", "", "slow"),
        ("unit/position/test_a.py", "", "", "smoke"),
        ("unit/position/test_a.py", "", "slow", ""),
    ],
)
def test_pytest_markers_are_derived_from_the_folder_and_fixtures_of_a_test(
    path, fixtures, declared, derived
):
    item = _Item(path, fixtures, declared)
    add_markers(item)
    assert item.markers == {*declared.split(), *derived.split()}


def test_each_path_of_the_smoke_tests_exists():
    """A missing test path is ignored by pytest, so a renamed file would leave `.scripts/test`."""
    assert [it for it in SMOKE_PATHS if not (Path(__file__).parents[1] / it).exists()] == []


def test_scheduling_the_longest_tests_first_neither_drops_nor_duplicates_a_test():
    for files, per_file, short, workers in product([0, 1, 3, 11], [1, 7], [0, 1, 50], [1, 2, 5]):
        items = [_Item(f"faults/test_{it}.py") for it in [*range(files)] * per_file]
        items += [_Item("unit/test_a.py") for _ in range(short)]
        assert sorted(map(id, longest_first(items, workers))) == sorted(map(id, items))
