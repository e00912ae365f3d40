"""The fixture of the drill."""

from contextlib import ExitStack

import pytest
from tests.faults.drill.scene import Scene


@pytest.fixture
def scene(deploy, start_own_nats, tmp_path):
    with ExitStack() as cleanup:
        yield Scene(deploy, start_own_nats, tmp_path, cleanup)
