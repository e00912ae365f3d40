"""The fake and the real group register, behind the same interface."""

from tests.contract.stores import TOKENS_COLLECTION
from tests.fakes.group_register import FakeGroupRegister

from mnc.mongo.checkpoints.group_register import MongoGroupRegister


class FakeRegisterHarness:
    def __init__(self):
        self._registers = {}

    def register(self, cluster="connector", stream="cs"):
        return self._registers.setdefault((cluster, stream), FakeGroupRegister())


class MongoRegisterHarness:
    def __init__(self, connection):
        self._connection = connection

    def register(self, cluster="connector", stream="cs"):
        return MongoGroupRegister(
            self._connection, collection=TOKENS_COLLECTION, cluster=cluster, stream=stream
        )
