"""The packages of the three clients, as `.scripts/pack_clients` builds them."""

import sys

import pytest
from tests.deploy.checkout import ROOT, output_of


@pytest.mark.slow
def test_each_client_package_contains_the_license(tmp_path):
    """Each client's folder has its own copy, because users also install from the checkout."""
    output_of(ROOT / ".scripts" / "pack_clients", tmp_path / "packed", sys.executable)
    found = []
    for package in (tmp_path / "packed").iterdir():
        unpacker = "zipfile" if package.suffix == ".whl" else "tarfile"
        output_of(sys.executable, "-m", unpacker, "--extract", package, tmp_path / package.name)
        found.append([it.read_text() for it in (tmp_path / package.name).rglob("LICENSE")])
    assert found == [[(ROOT / "LICENSE").read_text()]] * 3
