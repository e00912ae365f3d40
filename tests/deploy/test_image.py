"""The image: what the Dockerfile says, and what is built from it."""

import json
import re

import pytest
from tests.deploy.charts import sink_container
from tests.deploy.checkout import ROOT, dockerfile, linter, output_of
from tests.deploy.engines import IMAGE, Engine
from tests.injection.faults import Heal, Hold
from tests.injection.proxy import nats_url, threaded

from mnc.config import Settings
from mnc.embedded.servers import free_port

# Whichever test comes first may have to build the image.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def _health_check():
    (line,) = re.findall(r"^HEALTHCHECK .*? CMD (\[.*\])$", dockerfile(), re.MULTILINE)
    return [str(word) for word in json.loads(line)]


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    return Engine(tmp_path_factory.mktemp("engine"))


@pytest.fixture
def start(engine):
    names = set()

    def start(deployment, name, *options, **settings):
        names.add(name)
        settings |= {"HTTP_HOST": "127.0.0.1", "HTTP_PORT": str(free_port())}
        variables = [f"--env={variable}" for variable in {**deployment.settings, **settings}]
        options = [f"--name={name}", f"--volume={name}:/var/lib/mnc", *variables, *options]
        return deployment.start(command=engine.running(*options, IMAGE), **settings)

    yield start
    for name in names:
        engine.succeeds("rm", "--force", name)
        engine.succeeds("volume", "rm", name)


def test_the_dockerfile_has_no_lint():
    """hadolint, which knows the mistakes that others made, finds nothing."""
    output_of(linter("hadolint"), "Dockerfile")


def test_packages_come_from_locks_with_hashes():
    """Whatever pip installs was pinned by its hash, or is our own, without its dependencies."""
    installs = re.findall(r"pip [^&]*?\binstall ([^&\n]+)", dockerfile())
    assert len(installs) == 3
    assert all("--require-hashes" in line or "--no-deps" in line for line in installs)


def test_the_builder_gets_what_the_dockerfile_copies():
    """No secret and no build of another machine gets into a layer, and nothing is missing."""
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", dockerfile(), re.MULTILINE)
    sources = {source for line in copied for source in line.split()}
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    assert "*" in ignored
    assert {line.removeprefix("!") for line in ignored if line.startswith("!")} == sources


def test_the_image_says_how_it_runs(engine):
    """A platform reads off it the user, the port, the health check and the labels."""
    (described,) = json.loads(engine.ask("image", "inspect", IMAGE))
    config = {**described, **described["Config"]}  # podman has the health check outside of it
    assert config["User"] == "10001:10001"
    assert list(config["ExposedPorts"]) == ["3000/tcp"]
    assert config["Healthcheck"]["Test"] == ["CMD", *_health_check()]
    labels = ("title", "description", "licenses", "version", "revision")
    assert {f"org.opencontainers.image.{label}" for label in labels} <= config["Labels"].keys()


def test_only_the_volume_can_be_written_to(engine):
    """The user of the image has the privileges for its state, and for nothing else."""
    folders = ["/app", "/app/lib", "/etc", "/tmp", "/var/lib/mnc"]  # noqa: S108 - in the container
    write = 'for folder; do touch "$folder/x" 2>/dev/null && echo "$folder"; done; id -u'
    assert engine.run("sh", "-c", write, "sh", *folders).split() == ["/var/lib/mnc", "10001"]


def test_the_image_has_nothing_that_only_building_needs(engine):
    """Neither pip nor the build backend, but the compiled module, which saves most of the CPU."""
    packages = engine.run("sh", "-c", "ls /app/bin /app/lib/python*/site-packages").split()
    assert {"mnc", "trio", "pymongo_auth_aws"} <= set(packages)  # an extra can't be added later
    assert not [name for name in packages if name.startswith(("pip", "hatchling", "pytest"))]
    engine.run("python", "-c", "import mnc.encode._transcoder")


def test_a_container_replaces_another(engine, start, deploy):
    """SIGTERM ends it with everything stored, and the next one on its volume is the same member."""
    deployment = deploy(RAFT_CLUSTER_SIZE="3")
    names = [f"{deployment.stream}-{number}" for number in range(3)]
    options = {"RAFT_CLUSTER_NAME": deployment.stream, "http_proxy": "http://127.0.0.1:1"}
    cluster = [start(deployment, name, **options) for name in names]
    for connector in cluster:
        connector.wait_ready()
    with deployment.writer(seed=1) as writer:
        engine.ask("exec", names[0], *_health_check())
        node = cluster[0].get("/status").json()["cluster"]["node"]
        assert cluster[0].terminate() == 0
        connector = start(deployment, names[0], **options)
        connector.wait_ready()
        assert connector.get("/status").json()["cluster"]["node"] == node
    deployment.finish(writer.events)


def test_the_sink_of_the_image_fills_a_table(engine, sink_servers, tmp_path):
    """It runs with the chart's command, variables and limit, and passes the health check."""
    name, port = f"{sink_servers.stream}-sink", sink_servers.http_port
    values = {
        "collections": ["*", "!audit"],
        "options": ["--http-host=127.0.0.1", f"--http-port={port}"],
        "settings": {"NATS_STREAM_NAME": sink_servers.stream},
    }
    container = sink_container(values, tmp_path)
    secret = tmp_path / "secret"
    secret.mkdir()
    sink_servers.write_urls(secret)
    program, *arguments = [*container["command"], *container["args"]]
    command = engine.running(
        *(f"--name={name}", f"--entrypoint={program}", "--cap-drop=ALL"),
        f"--memory={container['resources']['limits']['memory'].removesuffix('i')}",
        f"--volume={secret}:{container['volumeMounts'][0]['mountPath']}:ro",
        *(f"--env={item['name']}={item['value']}" for item in container["env"]),
        *(IMAGE, *arguments),
    )
    try:
        with sink_servers.replicating(command):
            engine.ask("exec", f"--env=HTTP_PORT={port}", name, *_health_check())
            engine.ask("exec", name, "mnc-postgres", "--verify", "users")
    finally:
        engine.succeeds("rm", "--force", name)


def test_the_health_check_fails_without_a_connector(engine):
    """A platform then replaces the container."""
    with pytest.raises(AssertionError, match="refused"):
        engine.run(*_health_check())


def test_a_container_stays_below_its_memory_limit(start, deploy, start_own_mongod, nats_server):
    """With as much memory as the manual says, it isn't killed while NATS is away."""
    limit = 120_000_000 + Settings.model_fields["publish_max_inflight_bytes"].default
    text = "x" * 900_000
    documents = limit // len(text)
    with threaded(nats_server.port) as link:
        deployment = deploy(
            mongod=start_own_mongod(oplog_size_mb=2048),
            collections=["large"],
            NATS_SERVER_URL=nats_url(link.port),
        )
        connector = start(deployment, deployment.stream, f"--memory={limit}", RAFT_CLUSTER_SIZE="1")
        connector.wait_ready()
        link.inject(Hold())
        for _ in range(documents):
            deployment.db["large"].insert_one({"text": text})
        connector.run_for(2)
        link.inject(Heal())
        deployment.finish(documents)
