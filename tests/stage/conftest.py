"""Fails a stage test in which the service meets a bug.

The service survives an unexpected exception: it logs the error and retries. So a fake that lacks a
method would otherwise go unnoticed, and the test would pass without running the code behind it.
"""

import gc

import pytest

from mnc.errors import UnexpectedError


@pytest.fixture(autouse=True)
def rare_garbage_collections():
    """Collect as rarely as `mnc serve` does, which saves a tenth of a large test's CPU time."""
    usual = gc.get_threshold()
    gc.set_threshold(10_000, 10, 10)
    yield
    gc.set_threshold(*usual)


@pytest.fixture
def injected_bugs():
    """Request this fixture in a test that raises unexpected exceptions on purpose."""


@pytest.fixture(autouse=True)
def no_unexpected_errors(request, monkeypatch):
    met = []
    wrap = UnexpectedError.__init__

    def record(self, error):
        wrap(self, error)
        met.append(error)

    monkeypatch.setattr(UnexpectedError, "__init__", record)
    yield
    if met and "injected_bugs" not in request.fixturenames:
        raise AssertionError(f"the service met {len(met)} unexpected errors") from met[0]
