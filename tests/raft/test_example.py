"""The example in the package's docstring works."""

import doctest

import mnc.raft


def test_the_example_in_the_raft_package_docstring_passes_as_a_doctest():
    """The usage example of `mnc.raft` prints the output that its docstring shows."""
    results = doctest.testmod(mnc.raft)
    assert results.attempted > results.failed == 0
