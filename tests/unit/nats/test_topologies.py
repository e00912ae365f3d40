"""What follows from the servers and streams around mnc's stream."""

import pytest
from tests.fakes.stream_info import config_with

from mnc.nats.connection.hub_limit import probe_sizes
from mnc.nats.setup.publishing_mode import Server, possible_holders
from mnc.nats.setup.republishing import destination_of


def test_a_stream_can_move_through_gateways_but_not_to_leaf_nodes():
    def server(name, cluster, *, domain=None, has_leaf=False):
        return Server(name, (2, 11, 0), cluster, domain, has_leaf)

    servers = [
        server("leader", "east", has_leaf=True),
        server("peer", "east"),
        server("gateway", "west"),
        server("edge", "edge", has_leaf=True),
        server("shop-1", "shop", has_leaf=True),
        server("shop-2", "shop"),
        server("other", "north", domain="north"),
    ]
    assert [it.name for it in possible_holders(servers, ["leader"])] == [
        "leader",
        "peer",
        "gateway",
    ]
    assert possible_holders(servers, ["silent"]) == servers


@pytest.mark.parametrize(
    ("source", "destination", "expected"),
    [
        ("cs.>", "audit.>", "audit.>"),
        ("", "audit.>", "audit.>"),
        ("cs.*.*.*", "audit.$2.{{ wildcard(1) }}.{{partition(4,3)}}", "audit.*.*.*"),
        ("cs.*.*.*", "audit.{{split(3,-)}}.end", "audit.>"),
        ("cs_position.*", "positions.$1", None),
    ],
)
def test_the_destination_of_republished_events_becomes_a_filter(source, destination, expected):
    config = {"name": "cs", "republish": {"src": source, "dest": destination}}
    assert destination_of(config_with(**config)) == expected


def test_probes_include_the_usual_limits_and_end_with_the_failed_size():
    sizes = list(probe_sizes(300_000, 700_000))
    assert sizes == [320 * 1024, 384 * 1024, 448 * 1024, 512 * 1024, 640 * 1024, 700_000]
