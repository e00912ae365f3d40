"""The fixture of the drill."""

from contextlib import ExitStack

import pytest
from tests.conformance.services import serve
from tests.faults.drill.scene import Scene

__all__ = ["serve"]


@pytest.fixture
def scene(deploy, start_own_nats, tmp_path, request):
    with ExitStack() as cleanup:
        yield Scene(deploy, start_own_nats, tmp_path, cleanup, request)
