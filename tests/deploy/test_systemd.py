"""The systemd units are valid and sandboxed, and mnc accepts the installed settings."""

import re
import socket
import subprocess
import tempfile
from contextlib import closing
from uuid import uuid4

import pytest
from tests.deploy.checkout import ROOT
from tests.support.connector import ConnectorProcess
from tests.support.forked import run_mnc
from tests.support.missing import require_program, skip_or_fail

from mnc.cluster.storage import Storage
from mnc.commands.embedded.servers import free_port
from mnc.config import Settings, load_settings

_FOLDER = ROOT / ".systemd"
_UNIT = (_FOLDER / "mnc.service").read_text()
_SINK_UNIT = _FOLDER / "postgres-sink" / "mnc-postgres.service"
_each_unit = pytest.mark.parametrize(
    "path", [_FOLDER / "mnc.service", _SINK_UNIT], ids=lambda path: path.name
)

_CLOSING_S = 5
"""The shutdown time on top of draining."""

_MOST_EXPOSURE = 20
"""The highest exposure score, in tenths. systemd rates 20 as OK; an unprotected service has 96."""


def _analyze(*arguments):
    require_program("systemd-analyze")
    done = subprocess.run(
        ["systemd-analyze", "--no-pager", *arguments], capture_output=True, text=True, check=False
    )
    if "unrecognized option" in done.stderr:
        skip_or_fail("this systemd-analyze can't judge files")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stderr


@_each_unit
def test_the_units_pass_systemd_analyze_verify_without_warnings(tmp_path, path):
    """At runtime, systemd would only warn about a misspelt, misplaced or deprecated directive."""
    unit = tmp_path / path.name
    unit.write_text(re.sub(r"ExecStart=\S+", "ExecStart=/bin/true", path.read_text()))
    assert unit.name not in _analyze("verify", unit)


@_each_unit
def test_the_units_have_a_low_systemd_security_exposure_score(path):
    """Sandboxing limits what a compromised process can reach on the machine."""
    _analyze("security", "--offline=yes", f"--threshold={_MOST_EXPOSURE}", path)


def test_the_sink_shares_no_credentials_with_mnc():
    """The systemd units of the Postgres sink and of mnc load separate credentials.

    The NATS user of mnc can publish events, which the sink must not be able to do.
    """
    pattern = re.compile(r"^(?:User|Group|LoadCredential)=.+$", re.MULTILINE)
    of_sink = set(pattern.findall(_SINK_UNIT.read_text()))
    assert len(of_sink) == 4
    assert not of_sink & set(pattern.findall(_UNIT))


def test_the_installed_config_file_is_valid(tmp_path):
    """The test also enables the example settings that are commented out in config.toml."""
    config = tmp_path / "config.toml"
    text = (_FOLDER / "config.toml").read_text()
    config.write_text(re.sub(r"^# (\w+ = )", r"\1", text, flags=re.MULTILINE))
    assert config.read_text() != text
    settings = load_settings(
        {"MNC_CONFIG": str(config), "MONGO_URI": "mongodb://127.0.0.1/test?replicaSet=rs0"}
    )
    assert settings.raft_cluster_size == 1
    assert settings.nats_stream_max_age is None, "an existing stream would lose its older events"
    assert settings.nats_new_stream_max_age.days == 7


def test_each_systemd_credential_is_passed_to_a_setting():
    """Every `LoadCredential` line has a matching variable such as MONGO_URI_FILE."""
    loaded = set(re.findall(r"^LoadCredential=([\w-]+):", _UNIT, re.MULTILINE))
    read = re.findall(r"^Environment=(\w+)_FILE=/run/credentials/%n/([\w-]+)$", _UNIT, re.MULTILINE)
    assert {name for _, name in read} == loaded
    assert {setting.lower() for setting, _ in read} <= Settings.model_fields.keys()


def test_the_systemd_stop_timeout_exceeds_the_shutdown_timeout_of_mnc():
    """With a shorter timeout, systemd could kill mnc during a graceful shutdown."""
    (patience_s,) = re.findall(r"^TimeoutStopSec=(\d+)$", _UNIT, re.MULTILINE)
    assert int(patience_s) >= Settings.model_fields["shutdown_timeout_s"].default + _CLOSING_S


def _without_servers(folder):
    """Return the settings of one instance of three, whose servers don't answer."""
    return {
        "MONGO_URI": "mongodb://127.0.0.1:1/shop",
        "MONGO_WATCH_COLLECTIONS": "users",
        "NATS_SERVER_URL": "nats://127.0.0.1:1",
        "RAFT_CLUSTER_SIZE": "3",
        "RAFT_LOG_PATH": str(folder / "raft"),
        "HTTP_HOST": "127.0.0.1",
        "HTTP_PORT": str(free_port()),
    }


@pytest.mark.parametrize("is_abstract", [False, True])
def test_the_start_succeeds_once_the_port_is_open_without_servers_or_a_quorum(
    is_abstract, tmp_path
):
    assert "\nType=notify\n" in _UNIT
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
        tempfile.TemporaryDirectory() as folder,  # the path of a socket must be short
    ):
        address = f"@{uuid4().hex}" if is_abstract else f"{folder}/notify"
        systemd.bind(address.replace("@", "\0"))
        systemd.settimeout(60)
        settings = _without_servers(tmp_path) | {"NOTIFY_SOCKET": address}
        connector = ConnectorProcess(settings, log_path=tmp_path / "log")
        try:
            assert systemd.recv(100) == b"READY=1"
            socket.create_connection(("127.0.0.1", int(settings["HTTP_PORT"]))).close()
        finally:
            connector.kill()


def test_only_a_setting_that_can_never_work_keeps_systemd_from_restarting_mnc(tmp_path):
    (final,) = map(int, re.findall(r"^RestartPreventExitStatus=(\d+)$", _UNIT, re.MULTILINE))
    settings = _without_servers(tmp_path)
    with socket.create_server(("127.0.0.1", int(settings["HTTP_PORT"]))):
        busy_port = run_mnc("serve", env=settings)
    with closing(Storage.open(tmp_path / "raft")):
        busy_folder = run_mnc("serve", env=settings)
    for done in (busy_port, busy_folder):
        assert (done.returncode, "another process" in done.stderr) == (1, True)
    assert run_mnc("serve", env=settings | {"HTTP_HOST": "127.0.0.1:80"}).returncode == final
