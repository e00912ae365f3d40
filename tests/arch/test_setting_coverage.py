"""Every setting is tested on real servers; see `tests/support/setting_coverage.py`."""

import ast
from pathlib import Path

from mnc.config import setting_descriptions

_TESTS = Path(__file__).parents[1]

_NOT_RUN = ("pytest.mark.skip", "pytest.mark.xfail", "pytest.mark.soak", "pytest.mark.nightly")
"""A test with such a marker proves nothing in continuous integration."""


def test_every_setting_has_a_test_on_real_servers():
    """A setting without an integration test or a fault test could break unnoticed."""
    paths = [*_TESTS.glob("integration/*/test_*.py"), *_TESTS.glob("faults/test_*.py")]
    declared = {name for path in paths for name in _declared(path.read_text())}
    settings = {row.name for row in setting_descriptions()}
    assert settings - declared == set(), "add tests with @pytest.mark.setting; see CONTRIBUTING.md"
    assert declared - settings == set(), "tests declare settings that don't exist"


def test_skipped_tests_and_helpers_do_not_count_as_coverage_of_a_setting():
    """Each setting needs a test marked `@pytest.mark.setting`, and that test must really run."""
    source = """
@pytest.mark.setting("A", "B")
def test_runs(): ...

@pytest.mark.setting("C")
@pytest.mark.skipif(True, reason="")
def test_is_skipped(): ...

@pytest.mark.setting("D")
def helper(): ...
"""
    assert list(_declared(source)) == ["A", "B"]


def _declared(source):
    """Yield the settings that the tests in a module declare."""
    for node in ast.parse(source).body:
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if not is_function or not node.name.startswith("test_"):
            continue
        if any(ast.unparse(each).startswith(_NOT_RUN) for each in node.decorator_list):
            continue
        for each in node.decorator_list:
            if isinstance(each, ast.Call) and ast.unparse(each.func) == "pytest.mark.setting":
                yield from map(ast.literal_eval, each.args)
