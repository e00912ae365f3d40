"""The Postgres sink as a systemd service: its installer, its settings and its command line.

No systemd runs here. The tests move /etc and /usr/local into a temporary folder, and start the
unit's command with the unit's variables.
"""

import json
import re
import shutil
import subprocess
import sys

import pytest
from generate.monitoring.alerts import ALERTS
from prometheus_client.parser import text_string_to_metric_families
from tests.deploy.checkout import ROOT, linter, output_of
from tests.deploy.sinks import ODD_NAMES

_FOLDER = ROOT / ".systemd" / "postgres-sink"
_HTTP = ["--http-host=127.0.0.1", "--http-port=3100"]
_COLLECTIONS = ["--", "users", "movies"]

_ECHO = f"""#!{sys.executable}
import json, os, sys
print(json.dumps([sys.argv[1:], dict(os.environ)]))
"""


def _moved(text, machine):
    """Return a script or a unit that uses the folder `machine` as its root."""
    return re.sub(r"(?<![\w.])/(etc|usr/local|run)/", rf"{machine}/\1/", text)


def _write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


@pytest.fixture
def settings(tmp_path):
    """Return the folder with the default settings."""
    return shutil.copytree(_FOLDER, tmp_path / "etc" / "mnc-postgres")


@pytest.fixture
def launch(tmp_path, settings):
    """Run /usr/local/bin/mnc-postgres, and return the sink's arguments and environment."""
    _write_program(tmp_path / "usr/local/lib/mnc-postgres/bin/mnc-postgres", _ECHO)
    script = _moved((_FOLDER / "mnc-postgres").read_text(), tmp_path)
    launcher = _write_program(tmp_path / "launcher", script)
    return lambda *arguments: json.loads(output_of("env", "-i", launcher, *arguments))


def test_the_launcher_script_passes_shellcheck():
    """The launcher is the script `mnc-postgres`, which starts the Postgres sink for systemd."""
    output_of(linter("shellcheck"), _FOLDER / "mnc-postgres")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([], [*_HTTP, "--schema=sink", *_COLLECTIONS]),
        (["--verify"], ["--schema=sink", "--verify", *_COLLECTIONS]),
        (["--verify", "--stream=a"], ["--schema=sink", "--verify", "--stream=a", *_COLLECTIONS]),
        (["--verify", "--", "-a"], ["--schema=sink", "--verify", "--", "-a"]),
        (["--verify", "users"], ["--schema=sink", "--verify", "users"]),
    ],
)
def test_one_off_sink_commands_reuse_the_service_settings_except_the_http_options(
    launch, settings, given, expected
):
    """An operator can run `mnc-postgres --verify` with the Postgres sink's systemd settings.

    The HTTP options are left out, because the running service already occupies the port.
    """
    path = settings / "arguments"
    path.write_text(path.read_text().replace("#--schema", "--schema"))
    arguments, environment = launch(*given)
    assert arguments == expected
    assert environment["POSTGRES_URL_FILE"] == str(settings / "postgres-url")
    assert environment["NATS_SERVER_URL_FILE"] == str(settings / "nats-server-url")


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_the_launcher_passes_special_characters_in_settings_unchanged(launch, settings, newline):
    """The script that starts the Postgres sink must not expand `$HOME`, `*` or quotes in settings.

    The settings files may also have Windows line endings, and may lack a final newline.
    """
    value = "$HOME %n 'a' \"b\" \\n `id` * #"
    (settings / "arguments").write_text(newline.join(["--schema=a b", "", "--", *ODD_NAMES]))
    (settings / "environment").write_text(newline.join(["# a", "", f"PGAPPNAME={value}"]))
    arguments, environment = launch()
    assert arguments == ["--schema=a b", "--", *ODD_NAMES]
    assert environment["PGAPPNAME"] == value


def test_the_launcher_accepts_a_space_between_an_option_and_its_value(launch, settings):
    """The Postgres sink's start script passes the line `--schema x` on as `--schema=x`.

    Each line of the `arguments` file becomes one argument, and the sink would take an argument with
    a space for a collection name. Lines after `--` are passed on unchanged.
    """
    lines = ["--schema analytics", "--http-port\t 3100", "--verify ", "--", "--a name"]
    (settings / "arguments").write_text("\n".join(lines))
    assert launch()[0] == ["--schema=analytics", "--http-port=3100", "--verify", "--", "--a name"]
    assert "--http-port=3100" not in launch("--verify")[0]


def test_a_malformed_variable_is_reported_without_its_value(launch, settings):
    """The Postgres sink's start script rejects an environment line that isn't `NAME=value`.

    The error must not quote the line, which may contain a password.
    """
    (settings / "environment").write_text("export NATS_PASSWORD=CANARY\n")
    with pytest.raises(AssertionError, match="must be NAME=value") as raised:
        launch()
    assert "CANARY" not in str(raised.value)


def _install(machine):
    """Run `.scripts/install mnc-postgres`, and return its calls of systemctl and useradd."""
    checkout, calls = machine / "checkout", machine / "calls"
    (machine / "run/systemd/system").mkdir(parents=True)
    stand_ins = {
        "id": "echo 0",
        "getent": "exit 2",
        "python3": f'exec {sys.executable} "$@"',
        **dict.fromkeys(["systemctl", "useradd"], f'echo "${{0##*/}} $*" >>{calls}'),
    }
    for name, line in stand_ins.items():
        _write_program(machine / "usr/local/sbin" / name, f"#!/bin/sh\n{line}\n")
    for path in [ROOT / ".scripts" / "install", *_FOLDER.iterdir()]:
        text = _moved(path.read_text(), machine).replace('--group="$name" ', "")
        _write_program(checkout / path.relative_to(ROOT), text)
    for name in ("clients", "locks"):
        (checkout / name).symlink_to(ROOT / name)
    output_of(checkout / ".scripts" / "install", "mnc-postgres")
    return calls.read_text().splitlines()


def _service(machine):
    """Load the unit's credentials as systemd does, and return its command and its variables."""
    name = "mnc-postgres.service"
    unit = (machine / "etc/systemd/system" / name).read_text().replace("%n", name)
    credentials = machine / "run/credentials" / name
    credentials.mkdir(parents=True)
    for credential, path in re.findall(r"^LoadCredential=(.+?):(.+)$", unit, re.MULTILINE):
        shutil.move(path, credentials / credential)  # the service's user can't read the original
    (command,) = re.findall(r"^ExecStart=(.+)$", unit, re.MULTILINE)
    return command.split(), dict(re.findall(r"^Environment=(\w+)=(.+)$", unit, re.MULTILINE))


def _assert_alerts_match(metrics):
    """Assert that the sink exports each metric of its alerts, with the labels that they use."""
    labels = {
        sample.name: sample.labels
        for family in text_string_to_metric_families(metrics)
        for sample in family.samples
    }
    rules = " ".join(alert.expr for alert in ALERTS)
    used = set(re.findall(r"\bmnc_postgres_\w+", rules))
    assert used
    assert used <= labels.keys()
    assert all(labels[name].keys() >= {"collection", "table"} for name in used)
    for name, matcher in re.findall(r"\b(mnc_postgres_\w+)\{(.+?)\}", rules):
        assert re.search(rf"^{name}\{{.*{matcher}", metrics, re.MULTILINE)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_installed_sink_service_replicates_into_a_postgres_table(tmp_path, sink_servers):
    """The Postgres sink is installed as a systemd service, and the test runs the unit's command.

    The installer keeps existing settings, and neither enables nor starts the service. The running
    sink exports the metrics that its alerts use.
    """
    machine = tmp_path / "machine"
    settings = machine / "etc" / "mnc-postgres"
    settings.mkdir(parents=True)
    sink_servers.write_urls(settings)
    (settings / "environment").write_text(f"NATS_STREAM_NAME={sink_servers.stream}\n")
    before = {path: path.read_text() for path in settings.iterdir()}
    added_user, *others = _install(machine)
    assert re.fullmatch("useradd .* mnc-postgres", added_user)
    assert others == ["systemctl daemon-reload"]
    assert {path: path.read_text() for path in before} == before
    assert {path.name for path in (machine / "etc").iterdir()} == {"mnc-postgres", "systemd"}

    arguments = (settings / "arguments").read_text().replace("#--schema", "--schema")
    arguments = arguments.replace("=3100", f"={sink_servers.http_port}")
    (settings / "arguments").write_text(arguments.replace("users\nmovies\n", "*\n!audit\n"))
    command, env = _service(machine)
    with sink_servers.replicating(command, env=env, table="sink.users"):
        _assert_alerts_match(sink_servers.get("/metrics").text)
        sink_servers.write_urls(settings)
        subprocess.run([*command, "--verify"], env={}, check=True)
