"""A script that writes as soon as `/health` answers 200 expects its change in the stream."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from tests.fakes.virtual_time import virtual_time

from mnc.lifecycle import Starting
from mnc.service.probes_and_status import ServiceProbes


@pytest.mark.parametrize(
    ("begins_s", "nats_error", "healthy_s"),
    [(3, None, 3), (60, None, 5), (60, "connection refused", 0)],
    ids=["a slow start", "a start that doesn't end", "NATS is down"],
)
@virtual_time
async def test_the_mongodb_health_check_waits_for_collections_to_start(
    begins_s, nats_error, healthy_s
):
    """Scripts may write as soon as `/health` returns 200, and expect the change in the stream.

    The check waits for at most five seconds, and not at all while NATS is down.
    """
    started_at = trio.current_time()

    def lanes():
        has_begun = trio.current_time() - started_at >= begins_s
        return [SimpleNamespace(began="a position" if has_begun else None, state=Starting())]

    parts = {name: Mock() for name in ServiceProbes.__dataclass_fields__}
    parts["mongo"].check = AsyncMock()
    parts["session"].last_error = nats_error
    parts["lanes"].unhealthy = lanes
    await ServiceProbes(**parts).checks["mongo"]()
    assert trio.current_time() - started_at == pytest.approx(healthy_s, abs=0.1)
