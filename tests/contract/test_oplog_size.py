"""Each supported MongoDB reports the oplog's size, except through a mongos."""

from tests.support.servers import is_sharded

from mnc.mongo.oplog.growth import OplogSizeReader


async def test_the_oplog_size_is_available_on_a_replica_set_but_not_through_a_mongos(
    mongo_connection,
):
    size = await OplogSizeReader(mongo_connection).read(in_detail=True)
    if is_sharded():
        assert size is None
    else:
        assert min(size.used_bytes, size.max_bytes) > 0
        assert 0 < size.began_s <= (await mongo_connection.cluster_time()).seconds
