"""Only the leader's STREAM.INFO says where a replicated stream ends."""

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


async def test_the_answers_of_replicas_are_passed_over():
    session = _Answering(_info(1, "abc"), _info(2, "ab", leader="a"), _info(9, "bc", leader="a"))
    assert await StreamApi(session, stream="cs").last_seq() == 9


async def test_a_stream_without_a_leader_has_no_known_end():
    with pytest.raises(NatsUnavailableError, match="has no leader"):
        await StreamApi(_Answering(_info(1, "abc")), stream="cs").last_seq()
