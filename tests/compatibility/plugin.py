"""The pytest plugin that applies `expected_failures.toml`, in the folders of `__main__.py`."""

import re
import sys
import tomllib
from pathlib import Path

import pytest

_HERE = Path(__file__).parent
_RELEASE = _HERE.parents[1].with_name("release")

_EXPECTED = tomllib.loads((_HERE / "expected_failures.toml").read_text())


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests():
    """Give the release's test helpers the release's package."""
    sys.path.insert(0, str(_RELEASE / "src"))


def _entry_for(item):
    """Return the test's expected failure. An entry without parameters stands for all."""
    return _EXPECTED.get(item.nodeid) or _EXPECTED.get(item.nodeid.partition("[")[0])


def pytest_collection_modifyitems(items):
    for item in items:
        if entry := _entry_for(item):
            item.add_marker(pytest.mark.xfail(reason=entry["step"], strict=True))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item, call):
    report = yield
    entry = _entry_for(item)
    is_excused = entry and hasattr(report, "wasxfail")
    if is_excused and not re.search(entry["error"], call.excinfo.exconly()):
        del report.wasxfail  # the listed break doesn't explain this failure
        report.outcome = "failed"
    return report
