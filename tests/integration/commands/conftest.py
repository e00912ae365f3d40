"""Give the tests of commands two streams and two partitions; see `tests.support.two_streams`.

A test that is about one of either, or that arranges its own streams, has the marker `one_stream` or
`one_partition`. A test's own NATS_SUBJECT takes precedence without a marker.
"""

from functools import partial

import pytest
from tests.support.two_streams import TWO_PARTITIONS, variables_for


def _has_two_streams(request):
    return request.node.get_closest_marker("one_stream") is None


def _partitions(request):
    if request.node.get_closest_marker("one_partition"):
        return {}
    return {"NATS_SUBJECT": TWO_PARTITIONS}


@pytest.fixture
def deploy(deploy, request):
    return partial(deploy, has_two_streams=_has_two_streams(request), **_partitions(request))


@pytest.fixture
def stream(database):
    """Return the name of the stream to which `settings` publish. It doesn't exist yet."""
    return database


@pytest.fixture
def settings(settings, stream, request, tmp_path):
    streams = variables_for(stream, tmp_path) if _has_two_streams(request) else {}
    return settings | streams | _partitions(request)
