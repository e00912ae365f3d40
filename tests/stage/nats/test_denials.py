"""A denied optional request is repeated rarely, because nats-server logs each denial."""

import pytest
import trio
from tests.fakes.virtual_time import virtual_time

from mnc.errors import NatsRefusedError
from mnc.nats.connection.optional_requests import OptionalRequest


@pytest.mark.parametrize(
    ("code", "expected"), [(None, [0, 1, 3, 7, 15, 25, 35]), (10047, [*range(40)])]
)
@virtual_time
async def test_an_optional_request_backs_off_only_after_a_permission_error(code, expected):
    """A NATS request that mnc can do without, such as listing consumers, backs off if denied.

    nats-server logs every denied request, so frequent retries would flood its log. Other errors
    cause no backoff.
    """
    request, sent = OptionalRequest(), []

    def send(minute):
        sent.append(minute)
        raise NatsRefusedError("rejected", code=code)

    for minute in range(40):
        with pytest.raises(NatsRefusedError), request.attempt():
            send(minute)
        await trio.sleep(60.1)
    assert sent == expected
