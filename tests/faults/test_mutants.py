"""Mutation tests: disabling a safety mechanism must make a fault test fail."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 240

# Each is a program that removes the mechanism, the test that has to fail, and its expected output.
NO_FENCE = (
    """
from mnc.nats.writers.marked import MarkedSender
MarkedSender._fence = lambda self, state, batch: {}
""",
    "test_two_connectors.py::test_stale_writers_cannot_append",
    "duplicated",
)
NO_READING_AGAIN = (
    """
from mnc.lane.publisher import Publisher
from mnc.position.model import StreamPosition
async def read_again(self):
    return StreamPosition(position=self.reached.position, stream_seq=self.reached.stream_seq)
Publisher._read_again = read_again
""",
    "test_broker.py::test_short_outages_mid_batch_leave_the_stream_exact",
    "no batch was stored without an answer",
)
NO_BUDGET = (
    """
from mnc.capture.byte_budget import ByteBudget
ByteBudget.free_bytes = 2**40
""",
    "test_memory.py::test_memory_stays_bounded_while_the_broker_is_slow",
    "< 200000000",
)


@pytest.mark.nightly  # it tests the tests
@pytest.mark.parametrize(
    ("mutation", "test", "evidence"),
    [
        pytest.param(*NO_FENCE, id="no fence"),
        pytest.param(*NO_READING_AGAIN, id="stream not read again"),
        pytest.param(*NO_BUDGET, id="no byte budget"),
    ],
)
def test_a_fault_test_fails_when_its_safety_mechanism_is_disabled(
    mutation, test, evidence, tmp_path
):
    """This mutation test disables fencing, recovery from a lost ack, or the memory limit."""
    # Python runs this file at the start of each process, connectors included.
    (tmp_path / "sitecustomize.py").write_text(mutation)
    environ = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    run = subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"),
            *("--basetemp", str(tmp_path / "pytest"), f"tests/faults/{test}"),
        ],
        env={**environ, "PYTHONPATH": str(tmp_path)},
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout + run.stderr
    assert evidence in run.stdout
