"""The shell scripts pass shellcheck, and the setup scripts run the expected commands."""

import os
import re
import shutil
import subprocess

import pytest
from tests.deploy.checkout import ROOT, linter

# A fake program. It appends its arguments to the file $CALLS, and takes its exit code and output
# from the file $ANSWERS.
_STAND_IN = """#!/bin/sh
echo "${0##*/} $*" >>"$CALLS"
name="${0##*/} $*"
while IFS='|' read -r prefix code answer; do
    case "$name" in "$prefix"*)
        [ -z "$answer" ] || echo "$answer"
        exit "$code" ;;
    esac
done <"$ANSWERS"
"""


def _run(script, *arguments, folder, programs, answers=(), environ=None):
    """Run a script with fake `programs`; return the finished process and the recorded calls.

    Each of `answers` is a command prefix, an exit code and a line of output. All other calls
    succeed.
    """
    stand_ins = folder / "programs"
    stand_ins.mkdir()
    for name in programs:
        (stand_ins / name).write_text(_STAND_IN)
        (stand_ins / name).chmod(0o755)
    calls, told = folder / "calls", folder / "answers"
    calls.touch()
    told.write_text("".join(f"{prefix}|{code}|{line}\n" for prefix, code, line in answers))
    done = subprocess.run(
        [ROOT / ".scripts" / script, *arguments],
        env={
            "PATH": f"{stand_ins}{os.pathsep}/usr/bin{os.pathsep}/bin",
            "CALLS": str(calls),
            "ANSWERS": str(told),
            **(environ or {}),
        },
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
        check=False,
    )
    return done, calls.read_text().splitlines()


_CLUSTER = ["docker", "kind", "kubectl"]
_NEW = [("docker start", 1, ""), ("kind get nodes", 0, "mnc-control-plane")]


@pytest.mark.parametrize(
    "path",
    [path for folder in (".scripts", ".ci") for path in sorted((ROOT / folder).iterdir())],
    ids=lambda path: path.name,
)
def test_scripts_are_executable_and_pass_shellcheck(path):
    """The check covers every file in `.scripts` and `.ci`."""
    linted = subprocess.run(
        [linter("shellcheck"), path], capture_output=True, text=True, check=False
    )
    assert linted.returncode == 0, linted.stdout
    assert os.access(path, os.X_OK)


@pytest.mark.parametrize(
    ("failing", "code"), [("nothing", 0), (".ci/tools", 1), (".scripts/sanitize", 1)]
)
def test_ci_runs_every_step_and_fails_if_any_step_fails(tmp_path, failing, code):
    text = (ROOT / ".ci" / "run").read_text()
    steps = re.findall(r"^step (.*?)(?: >.*)?$", text, re.MULTILINE)
    for name in {it.split()[0] for it in steps}:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        command = "false" if name == failing else 'test "$MNC_REQUIRE_TOOLS" = 1'
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}")
        (tmp_path / name).chmod(0o755)
    script = shutil.copy(ROOT / ".ci" / "run", tmp_path / ".ci")
    environ = {"PATH": os.environ["PATH"]}
    done = subprocess.run([script], env=environ, capture_output=True, text=True, check=False)
    summary = re.findall(r"\d:\d\d +(ok|FAILED) +(.*)", done.stdout.rpartition("\n\n")[2])
    expected = [("FAILED" if it.startswith(failing) else "ok", it) for it in steps]
    assert sorted(summary) == sorted(expected)  # two steps run side by side
    assert done.returncode == code


def test_cluster_create_sets_up_a_kind_cluster_with_a_local_registry(tmp_path):
    """The nodes resolve the registry as localhost:5001, the name that the host pushes to."""
    done, calls = _run("cluster_create.sh", folder=tmp_path, programs=_CLUSTER, answers=_NEW)
    assert done.returncode == 0, done.stderr
    started = [call for call in calls if call.startswith("docker run")]
    assert len(started) == 1
    assert "--publish 127.0.0.1:5001:5000" in started[0]
    assert "kind create cluster --name mnc --wait 120s" in calls
    hosts = "/etc/containerd/certs.d/localhost:5001"
    assert f"docker exec mnc-control-plane mkdir -p {hosts}" in calls
    assert "docker network connect kind mnc-registry" in calls
    assert calls[-1].startswith("kubectl --context kind-mnc apply")


def test_cluster_create_reuses_an_existing_kind_cluster_and_registry(tmp_path):
    done, calls = _run(
        "cluster_create.sh",
        folder=tmp_path,
        programs=_CLUSTER,
        answers=[("kind get", 0, "mnc"), ("docker inspect", 0, "kind")],
    )
    assert done.returncode == 0, done.stderr
    for made in ("docker run", "kind create", "docker network connect"):
        assert not [call for call in calls if call.startswith(made)]


def test_cluster_delete_removes_the_kind_cluster_and_its_registry(tmp_path):
    done, calls = _run("cluster_delete.sh", folder=tmp_path, programs=["docker", "kind"])
    assert done.returncode == 0, done.stderr
    assert calls == [
        "kind delete cluster --name mnc",
        "docker rm --force --volumes mnc-registry",
    ]


@pytest.mark.parametrize(
    ("script", "missing"),
    [
        ("cluster_create.sh", "kind"),
        ("cluster_delete.sh", "kind"),
        ("init_mongo.sh", "mongosh"),
        ("init_nats.sh", "nats"),
    ],
)
def test_a_script_reports_a_missing_program_by_name(script, missing, tmp_path):
    """The script exits before it changes anything."""
    done, calls = _run(script, folder=tmp_path, programs=["docker", "kubectl"])
    assert done.returncode == 1
    assert f"mnc: {missing} is not on PATH" in done.stderr
    assert calls == []


def test_init_nats_creates_the_stream_with_the_options_that_mnc_needs(tmp_path):
    """The stream allows atomic batches and never discards old events to make room.

    Extra arguments such as `--replicas` are passed on to the `nats` CLI.
    """
    done, calls = _run(
        "init_nats.sh",
        "--replicas=3",
        folder=tmp_path,
        programs=["nats"],
        environ={"NATS_STREAM_NAME": "shop"},
    )
    assert done.returncode == 0, done.stderr
    server = "nats --server nats://127.0.0.1:4222"
    listed, added = calls
    assert listed == f"{server} stream list --names --all"
    assert added.split() == [
        *f"{server} stream add shop".split(),
        "--subjects=shop.*.*.*,shop_position.*,shop_deadletter.*",
        *("--storage=file", "--retention=limits", "--discard=new"),
        *("--allow-batch", "--allow-rollup", "--allow-msg-ttl"),
        *("--defaults", "--replicas=3"),
    ]


@pytest.mark.parametrize(("code", "line"), [(0, "cs"), (1, "")])
def test_init_nats_creates_no_stream_if_one_exists_or_nats_is_unreachable(tmp_path, code, line):
    """An existing stream keeps its settings, and a failed listing makes the script fail."""
    listed = [("nats --server nats://127.0.0.1:4222 stream list", code, line)]
    done, calls = _run("init_nats.sh", folder=tmp_path, programs=["nats"], answers=listed)
    assert (done.returncode, len(calls)) == (code, 1), done.stderr


def test_init_mongo_connects_directly_to_the_given_server(tmp_path):
    """The script needs `directConnection`, because the replica set may not be initiated yet."""
    done, calls = _run("init_mongo.sh", "db:27017", folder=tmp_path, programs=["mongosh"])
    assert done.returncode == 0, done.stderr
    assert calls[0].startswith("mongosh --quiet mongodb://db:27017/test?directConnection=true")
