"""The wheel and the source archive are complete, reproducible, and work outside the checkout."""

import email
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
from tests.deploy.checkout import ROOT
from tests.support.connector import ConnectorProcess

from mnc import __version__

pytestmark = pytest.mark.slow

_PURE_WHEEL = f"mnc-{__version__}-py3-none-any.whl"
_MODULE = "mnc/encode/_transcoder.abi3.so"
_SOURCES = f"mnc-{__version__}.tar.gz"
_MADE_BY_THE_BACKEND = {"PKG-INFO"}


@pytest.fixture(scope="module")
def dist(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    _build(ROOT, folder, "--target", "sdist", "--target", "wheel")
    return folder


@pytest.fixture(scope="module")
def wheel(dist):
    (path,) = dist.glob("*.whl")
    return path


def test_the_sdist_and_the_wheel_contain_exactly_the_expected_files(dist, wheel):
    """The sdist has the whole repository; the wheel has the package, docs and license."""
    assert {path.name for path in dist.iterdir()} == {wheel.name, _SOURCES}
    assert wheel.name.startswith(f"mnc-{__version__}-")
    tracked = set(_tracked())
    with tarfile.open(dist / _SOURCES) as sources:
        names = {name.partition("/")[2] for name in sources.getnames()}
    assert names - _MADE_BY_THE_BACKEND == tracked

    with zipfile.ZipFile(wheel) as files:
        metadata = email.message_from_bytes(files.read(f"mnc-{__version__}.dist-info/METADATA"))
        names = set(files.namelist())
    assert metadata["Version"] == __version__
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["dynamic"] == ["version"]
    info = {name for name in names if name.startswith(f"mnc-{__version__}.dist-info/")}
    package = {name.removeprefix("src/") for name in tracked if name.startswith("src/")}
    package |= {f"mnc/docs/{page.name}" for page in ROOT.glob("docs/*.md")}  # the runbooks
    package |= {f"mnc/docs/{image.name}" for image in ROOT.glob("docs/*.png")}
    assert names - info - {_MODULE} == package
    assert "mnc/py.typed" in package
    assert f"mnc-{__version__}.dist-info/licenses/LICENSE" in info
    if shutil.which("cc") and Path(sysconfig.get_path("include"), "Python.h").exists():
        assert wheel.name.startswith(f"mnc-{__version__}-cp311-abi3-")
        assert _MODULE in names


def test_the_clients_wheel_shares_no_file_with_the_connectors(wheel, tmp_path):
    """Both have the NATS login, yet either can be uninstalled from a common environment."""
    _build(ROOT / "clients" / "python", tmp_path, "--target", "wheel")
    with zipfile.ZipFile(wheel) as connector, zipfile.ZipFile(*tmp_path.glob("*.whl")) as client:
        assert set(connector.namelist()).isdisjoint(client.namelist())
        assert connector.read("mnc/nats_login/urls.py") == client.read("mnc_nats_login/urls.py")


def test_the_wheel_builds_without_a_c_compiler(tmp_path, monkeypatch):
    """The result is a pure Python wheel, which installs on every platform."""
    monkeypatch.setenv("PATH", str(tmp_path))
    _build(ROOT, tmp_path, "--target", "wheel")
    with zipfile.ZipFile(tmp_path / _PURE_WHEEL) as files:
        assert _MODULE not in files.namelist()


@pytest.mark.nightly  # it compiles once more
def test_a_wheel_built_from_the_sdist_is_identical_to_one_built_from_the_checkout(
    dist, wheel, tmp_path
):
    """Anybody can reproduce the released wheel byte for byte."""
    _run("tar", "--extract", "--file", dist / _SOURCES, "--directory", tmp_path)
    _build(tmp_path / f"mnc-{__version__}", tmp_path, "--target", "wheel")
    assert (tmp_path / wheel.name).read_bytes() == wheel.read_bytes()


def test_the_wheel_runs_outside_the_checkout(wheel, tmp_path):
    """`mnc serve` starts from the unpacked wheel and serves /livez and /status."""
    shutil.unpack_archive(wheel, tmp_path / "site", "zip")
    [scripts] = (tmp_path / "site").glob("*.dist-info/entry_points.txt")
    assert "mnc = mnc.__main__:main" in scripts.read_text().splitlines()
    settings = {
        "MONGO_URI": "mongodb://127.0.0.1:1/shop",
        "MONGO_WATCH_COLLECTIONS": "users",
        "NATS_SERVER_URL": "nats://127.0.0.1:1",
        "PYTHONPATH": str(tmp_path / "site"),  # comes before this environment's own mnc
    }
    command = (sys.executable, "-P", "-m", "mnc", "serve")
    connector = ConnectorProcess(settings, log_path=tmp_path / "log", command=command)
    try:
        # The wheel has no bytecode, so this start compiles every module.
        connector.wait_for_log("service.started", timeout_s=120)
        assert connector.get("/livez").json() == {"status": "alive"}
        assert connector.get("/status").json()["version"] == __version__
        assert connector.reasons()
    finally:
        connector.terminate()
    where = _run(sys.executable, "-P", "-c", "import mnc; print(mnc.__file__)", env=settings)
    assert where.startswith(settings["PYTHONPATH"])


def test_the_version_follows_semantic_versioning():
    """Users rely on the version number to judge whether an upgrade is compatible."""
    assert re.fullmatch(r"(0|[1-9]\d*)\.(0|[1-9]\d*)\.(0|[1-9]\d*)(rc[1-9]\d*)?", __version__)


def test_the_newest_release_in_the_changelog_is_the_package_version():
    """The first dated section of CHANGELOG.md, if there is one, has mnc's current version.

    The changelog must start with an Unreleased section, and every other section must have a date.
    """
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert re.findall(r"^## \[(.+?)\]", changelog, re.MULTILINE)[0] == "Unreleased"
    released = re.findall(r"^## \[(\d.*?)\] - \d{4}-\d\d-\d\d$", changelog, re.MULTILINE)
    assert len(released) + 1 == len(re.findall(r"^## \[", changelog, re.MULTILINE))
    if released:
        assert released[0] == __version__


def _build(checkout, folder, *arguments):
    _run(
        sys.executable, "-m", "hatchling", "build", "--directory", folder, *arguments, cwd=checkout
    )


def _run(*command, cwd=None, env=None):
    environ = {
        **os.environ,
        "HATCH_BUILD_NO_HOOKS": "",
        **(env or {}),
    }  # run the build hooks even if the environment disables them
    done = subprocess.run(
        command, cwd=cwd, env=environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "warning:" not in done.stdout + done.stderr  # compiler warnings
    return done.stdout


def _tracked():
    listed = _run(
        *("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"), cwd=ROOT
    )
    linked = [str(path.relative_to(ROOT)) for path in ROOT.glob("src/mnc/nats_login/*.py")]
    return [name for name in listed.split("\0") if name and (ROOT / name).is_file()] + linked
