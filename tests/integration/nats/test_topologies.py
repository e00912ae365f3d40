"""mnc in NATS topologies with leaf nodes and republishing streams."""

from tests.integration.checking import run_check
from tests.support.jetstream import ask_jetstream, change_stream
from tests.support.leaf_node import leaf_port
from tests.support.nats_cluster import NODES, NatsCluster


def test_an_old_leaf_node_does_not_disable_atomic_batches(deploy, start_own_nats):
    """A leaf node on NATS 2.11, which lacks atomic batches, is attached to a newer NATS cluster.

    The leaf's JetStream is separate and can never hold mnc's stream, so mnc ignores its version.
    """

    def start(*, extra_config, version):
        more = 'leafnodes { listen: "127.0.0.1:-1" }'
        return start_own_nats(extra_config=f"{extra_config}\n{more}", version=version)

    node = NatsCluster(start).server(NODES[0])
    remote = f"nats-leaf://127.0.0.1:{leaf_port(node)}"
    edge = start_own_nats(
        version="2.11.11",
        extra_config=f'server_name: edge\nleafnodes {{ remotes: [{{ url: "{remote}" }}] }}',
    )
    edge.wait_until(lambda: edge.has_logged("Leafnode connection created"), timeout_s=30)
    deployment = deploy(nats_server=node, make_stream=False)
    assert "ok\tNATS\tpublishing\tin atomic batches" in deployment.run("check").stdout
    connector = deployment.start_ready()
    assert [line["mode"] for line in connector.log("stream.mode_chosen")] == ["atomic"]


def test_republishing_into_a_second_stream_is_reported(deploy, start_own_nats):
    """`mnc` warns if its stream's `republish` option forwards events to another stream's subjects.

    Republished events keep their atomic batch and fence headers, so the other stream rejects them
    all, and nats-server reports no error.
    """
    deployment = deploy(nats_server=start_own_nats())
    url, stream = deployment.nats_url, deployment.stream
    change_stream(
        url, stream, republish={"src": f"{stream}.*.>", "dest": "audit.{{wildcard(1)}}.>"}
    )
    assert run_check(deployment.settings, "--json").level("NATS", "republish") == "ok"
    ask_jetstream(url, "STREAM.CREATE.audit", {"name": "audit", "subjects": ["audit.users.>"]})
    checked = run_check(deployment.settings, "--json")
    assert checked.level("NATS", "republish") == "warning"
    assert "stream audit rejects them" in checked.text("NATS", "republish")
    (warning,) = deployment.start_ready().log("stream.republishing_found")
    assert "as a source" in warning["remedy"]
