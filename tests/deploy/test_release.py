"""The artifacts that `.scripts/release` builds. Building them needs the package index."""

import hashlib
import json
import os
import re
import subprocess
import tarfile
import zipfile

import pytest
import yaml
from packaging.utils import canonicalize_name
from tests.deploy.checkout import ROOT
from tests.support.consumers import CLIENT_PACKAGES

from mnc import __version__

_SCRIPT = ROOT / ".scripts" / "release"


@pytest.mark.nightly  # it installs three dozen packages twice
@pytest.mark.timeout(900)
def test_the_release_script_builds_all_artifacts_with_checksums(tmp_path):
    """The SBOM lists the locked dependencies, and the Helm chart points at the given image."""
    out = tmp_path / "dist"
    foreign = tmp_path / f"mnc-{__version__}-cp311-abi3-macosx_11_0_arm64.whl"
    with zipfile.ZipFile(foreign, "w") as files:
        files.writestr("mnc/docs/runbooks.md", "")
    environ = {**os.environ, "MNC_IMAGE": "registry.test/mnc", "MNC_WHEELS": str(tmp_path)}
    done = subprocess.run([_SCRIPT, out], env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    bill = f"mnc-{__version__}.cdx.json"
    archives = {f"mnc-{__version__}.tar.gz", f"mnc-{__version__}-py3-none-any.whl", foreign.name}
    archives |= {path.name for path in out.glob("mnc-*-cp311-abi3-*.whl")}  # if there is a compiler
    assert not [*out.glob("*-linux_*.whl")], "PyPI rejects this tag"
    for wheel in out.glob("*-manylinux*_x86_64.whl"):
        assert wheel.name.partition("-cp311-")[2] in (ROOT / "docs" / "deployment.md").read_text()
    for wheel in out.glob("mnc-*.whl"):
        with zipfile.ZipFile(wheel) as files:
            assert "mnc/docs/runbooks.md" in files.namelist(), "the web UI links to the manual"
    chart = f"mnc-chart-{__version__}.tgz"
    assert {path.name for path in out.iterdir()} == {
        *archives,
        *CLIENT_PACKAGES.values(),
        bill,
        chart,
        "SHA256SUMS",
        "notes.md",
    }
    with tarfile.open(out / chart) as files:
        values = yaml.safe_load(files.extractfile("mnc/values.yaml"))
    assert values["image"]["repository"] == "registry.test/mnc"
    checksums = [line.split() for line in (out / "SHA256SUMS").read_text().splitlines()]
    assert {name for _, name in checksums} == {*archives, *CLIENT_PACKAGES.values(), bill, chart}
    for digest, name in checksums:
        assert hashlib.sha256((out / name).read_bytes()).hexdigest() == digest
    listed = json.loads((out / bill).read_text())
    assert listed["metadata"]["component"]["name"] == "mnc"
    assert listed["metadata"]["component"]["version"] == __version__
    found = {canonicalize_name(item["name"]): item["version"] for item in listed["components"]}
    lock = (ROOT / "locks" / "serve.txt").read_text()
    # Packages for only some platforms or Python versions have an environment marker.
    everywhere = dict(re.findall(r"^([\w.-]+)==(\S+) \\$", lock, re.MULTILINE))
    known = dict(re.findall(r"^([\w.-]+)==(\S+)", lock, re.MULTILINE))
    assert everywhere.items() <= found.items() <= known.items()
    assert all(item["licenses"] for item in listed["components"])


def test_the_release_script_rejects_an_existing_output_folder(tmp_path):
    """The folder may hold an earlier release, which must not be overwritten."""
    done = subprocess.run([_SCRIPT, tmp_path], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "is there already" in done.stderr
    assert list(tmp_path.iterdir()) == []
