"""CI must not pass by skipping tests whose program or git commit is missing."""

import re
from pathlib import Path

import pytest
from tests.support.missing import require_program
from tests.support.released import released_version

_TESTS = Path(__file__).parents[1]

_SKIP = re.compile(r"pytest\.(importor)?skip\(|skipif\(\s*[^\n]*\b(which|exists|find_spec)\(")


def test_tests_skip_for_a_missing_tool_only_through_the_shared_helper():
    """The helper `skip_or_fail` fails in CI, where a plain skip would hide a missing tool.

    `skipif` is for tests that don't apply to a platform or a server.
    """
    skipping = {it for it in _TESTS.rglob("*.py") if _SKIP.search(it.read_text())}
    assert {str(it.relative_to(_TESTS)) for it in skipping} == {
        "support/missing.py",
        "integration/cluster/test_raft_disk.py",  # a container may forbid mounts even to root
    }


@pytest.mark.parametrize("require", [require_program, released_version])
@pytest.mark.parametrize(("value", "outcome"), [("", "skip"), ("1", "fail")])
def test_a_missing_program_or_commit_fails_a_test_in_ci_and_skips_it_elsewhere(
    monkeypatch, require, value, outcome
):
    """Some tests need an external program, or the git commit of an earlier mnc version.

    A developer may lack these, but CI must not pass by skipping such tests.
    """
    monkeypatch.setenv("MNC_REQUIRE_TOOLS", value)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as caught:
        require("does-not-exist")
    assert caught.type is getattr(pytest, outcome).Exception
