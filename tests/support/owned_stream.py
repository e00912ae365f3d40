"""The NATS driver, for tests that publish without a lane."""

from mnc.nats.stream import JetStream


class OwnedStream(JetStream):
    """The real driver with one writer for each collection, as the collections' owner keeps them.

    A test addresses those writers by the collection's name.
    """

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._writers = {}

    def open(self, collection):
        if collection not in self._writers:
            self._writers[collection] = super().open(collection)
        return self._writers[collection]

    async def read_position(self, collection):
        return await self.open(collection).read_position()

    async def recheck_position(self, collection):
        return await self.open(collection).recheck_position()

    async def publish(self, batch):
        return await self.open(batch.collection).publish(batch)
