"""Replicas of the Java example share the manual's outbox."""

import re
import subprocess
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.support.consumers import copy_clients, run_tool
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until

_GUIDE = Path(__file__).parents[3] / "docs" / "outbox.md"
_HANDLER = """
    if (id.equals("3") && new java.io.File("failed").createNewFile()) throw new Exception("down");
    if (id.equals("40") && new java.io.File("hangs").createNewFile()) {
      System.err.println("hangs in " + ProcessHandle.current().pid());
      Thread.sleep(600_000);
    }
    System.out.println(ProcessHandle.current().pid() + " " + """


@pytest.mark.nightly
def test_keys_stay_in_order_through_a_failure_a_large_body_and_a_kill(
    deploy, start_own_nats, tmp_path
):
    folder = copy_clients(tmp_path) / "examples" / "java"
    run_tool("mvn", "-q", "dependency:copy-dependencies", cwd=folder)
    source, config, output, errors = (folder / it for it in ("Billing.java", "mnc.toml", "1", "2"))
    source.write_text(source.read_text().replace("System.out.println(", _HANDLER))
    config.write_text(re.search(r"```toml\n(.*?)```", _GUIDE.read_text(), re.DOTALL)[1])
    settings = {"NATS_STREAM_NAME": "cs", "MNC_CONFIG": str(config)}
    deployment = deploy(nats_server=start_own_nats(), collections=["outbox"], **settings)
    deployment.start_ready()
    url, sizes = deployment.nats_url, [2_000_000 if it == 25 else it for it in range(200)]

    def lines():
        return [[*map(int, it.split())] for it in output.read_text().split("\n")[:-1]]

    def pulls():
        return ask_jetstream(url, "CONSUMER.INFO.cs.java-billing-7").get("num_waiting", 0)

    with ExitStack() as cleanup, output.open("a") as stdout, errors.open("a") as stderr:
        replicas = {}
        for _ in range(2):
            command = ["java", "-cp", "target/dependency/*", source.name, url]
            replica = subprocess.Popen(command, cwd=folder, stdout=stdout, stderr=stderr)
            replicas[replica.pid] = cleanup.enter_context(replica)
            cleanup.callback(replica.kill)
        wait_until(lambda: pulls() >= 2, timeout_s=120, what="both replicas")
        deployment.db.outbox.insert_many(
            {"_id": n, "to": "billing", "type": "paid", "key": n % 10, "body": b"\xff" * size}
            for n, size in enumerate(sizes)
        )
        wait_until(lambda: len({it[0] for it in lines()}) == 2, timeout_s=60, what="shared work")
        hanging = wait_until(lambda: re.search(r"in (\d+)\n", errors.read_text()), what="the hang")
        replicas[int(hanging[1])].kill()
        wait_until(lambda: len({it[2] for it in lines()}) == len(sizes), timeout_s=90, what="all")
    by_key = defaultdict(list)
    for _, key, number, size in lines():
        assert (key, size) == (number % 10, sizes[number])
        by_key[key].append(number)
    assert all(it == sorted(it) for it in by_key.values())
    assert "attempt 1 at message" in errors.read_text()
