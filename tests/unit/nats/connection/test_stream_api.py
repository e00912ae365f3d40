"""Only the leader's STREAM.INFO reply has a replicated stream's true last sequence number."""

import json

import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg
from tests.fakes.stream_info import reply_with

from mnc.errors import NatsUnavailableError, OutcomeUnknownError
from mnc.nats.connection.stream_api import StreamApi


class _Answering:
    """A session in which several servers answer each request."""

    def __init__(self, *answers):
        self._answers = answers

    async def request(self, *_, accepts=None, **__):
        for answer in filter(accepts, self._answers):
            return answer
        raise OutcomeUnknownError("no answer in time")


def _info(last_seq, replicas, **leader):
    cluster = {"replicas": [{"name": it} for it in replicas], **leader}
    info = reply_with(state={"last_seq": last_seq}, cluster=cluster)
    return Msg(Client(), data=json.dumps(info).encode())


async def test_the_last_sequence_number_is_read_from_the_leader_and_not_from_followers():
    session = _Answering(_info(1, "abc"), _info(2, "ab", leader="a"), _info(9, "bc", leader="a"))
    assert await StreamApi(session, stream="cs").last_seq() == 9


async def test_reading_the_last_sequence_number_fails_if_the_stream_has_no_leader():
    with pytest.raises(NatsUnavailableError, match="has no leader"):
        await StreamApi(_Answering(_info(1, "abc")), stream="cs").last_seq()
