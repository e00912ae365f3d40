"""The Dockerfile, and the container image that is built from it."""

import json
import re

import pytest
from tests.deploy.charts import sink_container, templated
from tests.deploy.checkout import ROOT, dockerfile, linter, output_of
from tests.deploy.engines import IMAGE, Engine
from tests.deploy.pods import Pod
from tests.injection.faults import Heal, Hold
from tests.injection.proxy import nats_url, threaded
from tests.support.http_client import HTTP
from tests.support.jetstream import last_of_subject
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port
from mnc.config import Settings

# Whichever test comes first may have to build the image.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def _health_check():
    (line,) = re.findall(r"^HEALTHCHECK .*? CMD (\[.*\])$", dockerfile(), re.MULTILINE)
    return [str(word) for word in json.loads(line)]


@pytest.fixture(scope="module")
def engine(tmp_path_factory, worker_id):
    """Give the workers of `pytest -n` one folder, so that podman builds the image only once."""
    own = tmp_path_factory.getbasetemp()
    folder = (own if worker_id == "master" else own.parent) / "engine"
    folder.mkdir(exist_ok=True)
    return Engine(folder)


@pytest.fixture
def start(engine):
    names = set()

    def start(deployment, name, *options, **settings):
        names.add(name)
        settings |= {"HTTP_HOST": "127.0.0.1", "HTTP_PORT": str(free_port())}
        variables = [f"--env={variable}" for variable in {**deployment.settings, **settings}]
        options = [f"--name={name}", f"--volume={name}:/var/lib/mnc", *variables, *options]
        connector = deployment.start(command=engine.running(*options, IMAGE), **settings)
        # On a busy machine, all containers together get the CPU share of one server. So three that
        # start at once each take three times as long.
        connector.wait_for_log("service.started", timeout_s=120)
        return connector

    yield start
    for name in names:
        engine.succeeds("rm", "--force", name)
        engine.succeeds("volume", "rm", name)


def test_the_dockerfile_passes_hadolint():
    """The hadolint linter catches common mistakes in Dockerfiles."""
    output_of(linter("hadolint"), "Dockerfile")


def test_the_image_installs_only_dependencies_pinned_by_hash():
    """Each `pip install` uses `--require-hashes`, or `--no-deps` for our own packages."""
    installs = re.findall(r"pip [^&]*?\binstall ([^&\n]+)", dockerfile())
    assert len(installs) == 3
    assert all("--require-hashes" in line or "--no-deps" in line for line in installs)


def test_dockerignore_allows_exactly_the_files_that_the_dockerfile_copies():
    """The allowlist keeps secrets and local build output out of the image."""
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", dockerfile(), re.MULTILINE)
    sources = {source for line in copied for source in line.split()}
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    assert "*" in ignored
    assert {line.removeprefix("!") for line in ignored if line.startswith("!")} == sources


def test_the_image_declares_its_user_port_health_check_and_labels(engine):
    """Container platforms read these values from the image's metadata."""
    (described,) = json.loads(engine.ask("image", "inspect", IMAGE))
    config = {**described, **described["Config"]}  # podman has Healthcheck outside of Config
    assert config["User"] == "10001:10001"
    assert list(config["ExposedPorts"]) == ["3000/tcp"]
    assert config["Healthcheck"]["Test"] == ["CMD", *_health_check()]
    labels = ("title", "description", "licenses", "version", "revision", "source")
    assert {f"org.opencontainers.image.{label}" for label in labels} <= config["Labels"].keys()


@pytest.mark.parametrize(("options", "user"), [([], "10001"), (["--user=4711:4712"], "4711")])
def test_only_the_state_volume_is_writable_in_the_container(engine, options, user):
    """With a read-only root filesystem, any user that a platform picks can write /var/lib/mnc."""
    folders = ["/app", "/app/lib", "/etc", "/tmp", "/var/lib/mnc"]  # noqa: S108 - in the container
    write = 'for folder; do touch "$folder/x" 2>/dev/null && echo "$folder"; done; id -u'
    written = engine.run("sh", "-c", write, "sh", *folders, options=options)
    assert written.split() == ["/var/lib/mnc", user]


def test_the_image_has_the_runtime_packages_but_no_build_tools(engine):
    """The image omits pip, hatchling and pytest, but has mnc's C extension and can trace."""
    packages = engine.run("sh", "-c", "ls /app/bin /app/lib/python*/site-packages").split()
    assert {"mnc", "trio", "pymongo_auth_aws"} <= set(packages)  # an extra can't be added later
    assert not [name for name in packages if name.startswith(("pip", "hatchling", "pytest"))]
    engine.run("python", "-c", "import mnc.encode._transcoder, mnc.telemetry.otel")


@pytest.mark.nightly
def test_a_new_container_on_the_same_volume_rejoins_as_the_same_cluster_member(
    engine, start, deploy
):
    """One of three containers is stopped with SIGTERM during writes, and no event is lost."""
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


def test_the_postgres_sink_runs_from_the_image_and_fills_a_table(engine, sink_servers, tmp_path):
    """The container uses the Helm chart's command, environment and memory limit."""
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


def test_the_charts_pod_publishes_an_outbox_message_and_a_masked_document(engine, deploy, tmp_path):
    """The container has the pod's variables, mounts, user and limits, and passes its probes.

    It shares the host's network, so it listens on a free port of the loopback address instead.
    """
    deployment = deploy(collections=["users", "outbox"])
    name, port = f"{deployment.stream}-pod", free_port()
    outbox = re.search(r"```toml\n(.*?)```", (ROOT / "docs/outbox.md").read_text(), re.DOTALL)[1]
    values = {
        "config": (
            'mongo_watch_collections = ["users", "outbox"]\n'
            'mongo_mask_fields = ["email:hash"]\n'
            f'nats_stream_name = "{deployment.stream}"\n'
            f"raft_cluster_size = 1\n{outbox}"
        ),
        "settings": {"MONGO_MASK_KEY_FILE": "/run/secrets/mnc/mask-key", "HTTP_HOST": "127.0.0.1"},
        "env": [{"name": "HTTP_PORT", "value": str(port)}],
        "urlSecrets": {"mongo": {"name": "operator", "key": "connectionString.standard"}},
    }
    secrets = {
        "mnc": {"nats-server-url": deployment.nats_url, "mask-key": "sixteen or more characters"},
        "operator": {"connectionString.standard": deployment.settings["MONGO_URI"]},
    }
    pod = Pod(templated(values, tmp_path), secrets)
    (http,) = pod.container["ports"]
    assert http["containerPort"] == Settings.model_fields["http_port"].default
    options = pod.container_options(tmp_path / "pod", claimed_volume=name)
    try:
        connector = deployment.start(command=engine.running(f"--name={name}", *options, IMAGE))
        connector.wait_ready()
        for probe in ("livenessProbe", "readinessProbe"):
            request = pod.container[probe]["httpGet"]
            assert request["port"] == http["name"]
            assert HTTP.get(f"http://127.0.0.1:{port}{request['path']}").status_code == 200
        deployment.db["users"].insert_one({"_id": 1, "email": "ada@example.com"})
        message = {"to": "billing", "type": "order_paid", "key": 7, "body": {"order": 7}}
        deployment.db["outbox"].insert_one(message)

        def published(subject):
            place = (deployment.nats_url, deployment.stream, f"{deployment.stream}.{subject}")
            return json.loads(wait_until(lambda: last_of_subject(*place), what=subject).payload)

        assert published("outbox.billing.order_paid.2") == {"order": 7}
        assert re.fullmatch(
            "hmac-sha256:[0-9a-f]{64}", published("users.>")["fullDocument"]["email"]
        )
        assert connector.terminate() == 0
    finally:
        engine.succeeds("rm", "--force", name)
        engine.succeeds("volume", "rm", name)


def test_the_health_check_fails_if_mnc_is_not_running(engine):
    """A failing health check is what makes the platform replace the container."""
    with pytest.raises(AssertionError, match="refused"):
        engine.run(*_health_check(), options=[f"--env=HTTP_PORT={free_port()}"])


@pytest.mark.nightly
def test_a_container_needs_at_most_120_mb_plus_its_inflight_limit_during_a_nats_outage(
    start, deploy, start_own_mongod, nats_server
):
    """The container's memory is limited to 120 MB plus PUBLISH_MAX_INFLIGHT_BYTES.

    While NATS is unreachable, MongoDB receives about that much data. mnc must publish it all
    afterwards, without being killed for running out of memory.
    """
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
