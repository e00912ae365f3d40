"""Programs that some tests need and that aren't Python packages; `.ci/tools` installs them."""

import subprocess
from pathlib import Path

from generate.programs import FOLDER, put_on_path

from mnc.commands.embedded.programs import install_packages

PACKAGES = (
    "actionlint=1.7",
    "etcd=3.4",
    "go-nocgo=1.26",  # needs no C compiler
    "kubernetes-client=1.34",
    "kubernetes-helm=4.2",
    "kubernetes-server=1.34",
    "kustomize=5.8",
    "nodejs=24",  # with npm
    "podman=5.8",
)
"""The packages from conda-forge, which are installed with their dependencies."""


def install_meilisearch():
    """Return the path of `meilisearch`, and install it the first time.

    It has a folder of its own, because conda-forge builds it for fewer platforms than PACKAGES.
    """
    folder = FOLDER.with_name("meilisearch")
    install_packages(["meilisearch=1.5"], folder, title="Meilisearch (85 MB)")
    return folder / "bin" / "meilisearch"


def install_opensearch():
    """Return the folder with OpenSearch and its Java, and install them the first time.

    Only nightly tests need them, so `.ci/tools` leaves them out.
    """
    folder = FOLDER.with_name("opensearch")
    install_packages(["opensearch=3.5"], folder, title="OpenSearch and Java (350 MB)")
    return folder


if __name__ == "__main__":
    install_packages(PACKAGES, FOLDER, title="programs for tests (390 MB)")
    put_on_path()
    # Otherwise, tests compile the standard library of Go at the same time, and may time out.
    for module in ("clients/go", "clients/go/mncbson"):
        subprocess.run(["go", "vet"], cwd=Path(__file__).parents[2] / module, check=True)
    install_meilisearch()
