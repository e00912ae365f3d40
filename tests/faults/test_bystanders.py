"""The background consumers ("bystanders") that add load in the benchmarks and the soak test."""

from tests.support.bystanders import LAGGING, PARTITIONED, PARTITIONS, STOPPED, WORKER, Bystanders
from tests.support.checklist import CHECKLIST
from tests.support.jetstream import ask_jetstream
from tests.support.soak import NatsCpu
from tests.support.waiting import wait_until


def test_the_soak_tests_background_consumers_survive_a_nats_crash_and_a_deleted_stream(
    deploy, start_own_nats, tmp_path
):
    """The soak test, a long run with injected faults, uses helper consumers to put load on NATS.

    If these helpers stopped at the first fault, the rest of the run would lack that load.
    """
    server = start_own_nats()
    deployment = deploy(
        nats_server=server, make_stream=False, NATS_SUBJECT=PARTITIONED, **CHECKLIST.settings
    )
    stream = deployment.stream

    def wait_for_deliveries():
        bystanders.wait_ready()
        # One delivery per consumer may date from before the fault.
        worked, lagged = bystanders.received(WORKER) + PARTITIONS, bystanders.received(LAGGING) + 1
        wait_until(
            lambda: bystanders.received(WORKER) > worked and bystanders.received(LAGGING) > lagged,
            timeout_s=60,
            what="deliveries to the worker and the lagging consumer",
        )

    with NatsCpu() as cpu, Bystanders(server.url, stream, "users", folder=tmp_path) as bystanders:
        deployment.start_ready()
        with deployment.writer(seed=1):
            wait_for_deliveries()
            consumers = wait_until(bystanders.consumers, what="the list of consumers")
            spent_s = wait_until(lambda: cpu.spent_s, what="nats-server to use CPU")
            server.kill()
            start_own_nats(server.data_dir, port=server.port)
            wait_for_deliveries()
            assert ask_jetstream(server.url, f"STREAM.DELETE.{stream}")["success"]
            wait_for_deliveries()
    assert cpu.spent_s >= spent_s
    assert len(consumers) == PARTITIONS + 2
    assert consumers[STOPPED]["delivered"]["consumer_seq"] == 0
    for name in (STOPPED, LAGGING):
        assert consumers[name]["config"]["filter_subject"].startswith(f"{stream}.users.")
