"""`mnc check` reports the recorded losses, even while no instance runs."""

from tests.fakes.mongo_connection import FakeMongoConnection
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.single_instance import watching

from mnc.commands.check.running import loss_findings
from mnc.problems import Kind


@virtual_time
async def test_one_finding_names_the_collections_of_all_streams():
    checkpoints = World().checkpoints
    for stream, collection in (("cs", "users"), ("films", "movies")):
        losses = checkpoints.store(stream).losses
        await losses.record(Kind.CHANGES_SKIPPED, ns(collection), since_s=1, until_s=2)
    settings = watching("*", collections=[{"match": "movies", "nats_stream_name": "films"}])
    (finding,) = await loss_findings(FakeMongoConnection(checkpoints), settings)
    assert finding.level == "warning"
    assert finding.found.startswith("test.movies, test.users: ")
