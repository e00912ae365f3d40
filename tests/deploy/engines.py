"""The container engine that builds and runs the image: Docker, or podman as a fallback."""

import fcntl
import os
import re
import shutil
import subprocess

from tests.deploy.checkout import ROOT, dockerfile, output_of
from tests.support.missing import skip_or_fail

IMAGE = "localhost/mnc:test"

_PODMAN_SETTINGS = {
    "containers.conf": """
        [containers]
        default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]  # others may not be allowed
        [engine]
        pull_policy = "never"
    """,
    "policy.json": '{"default": [{"type": "insecureAcceptAnything"}]}',
}

_BASE_PACKAGES = "ca-certificates,libpython3-dev,python-is-python3,python3-venv"
_AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"


class Engine:
    """A Docker-compatible CLI. Creating an instance builds the image."""

    def __init__(self, folder):
        """Choose an engine, or skip the test. podman gets `folder`, which workers may share."""
        # Passed explicitly, because a connector's process doesn't inherit the environment.
        variables = [f"{name}={os.environ.get(name, '')}" for name in ("HOME", "DOCKER_HOST")]
        self._command = ["env", *variables, "docker"]
        self._run = ["run", "--rm", "--network=host", "--read-only"]
        # Serialise the builds, so that a second pytest worker gets every layer from the cache.
        with (folder / "build.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not self.succeeds("info"):
                self._use_podman(folder)
            self.ask("build", "--network=host", f"--tag={IMAGE}", ROOT)

    def ask(self, *arguments):
        return output_of(*self._command, *arguments)

    def succeeds(self, *arguments):
        command = [*self._command, *arguments]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def running(self, *arguments):
        """Return the command that runs a container with options of `docker run`."""
        return [*self._command, *self._run, *arguments]

    def run(self, program, *arguments, options=()):
        return self.ask(*self._run, *options, f"--entrypoint={program}", IMAGE, *arguments)

    def _use_podman(self, home):
        if os.geteuid() != 0 or not shutil.which("podman") or not shutil.which("mmdebstrap"):
            skip_or_fail("there is no Docker, and podman needs root and mmdebstrap")
        settings = home / ".config" / "containers"
        if not settings.exists():
            settings.mkdir(parents=True)
            for name, text in _PODMAN_SETTINGS.items():
                (settings / name).write_text(text)
        variables = [f"HOME={home}", "BUILDAH_FORMAT=docker", "PODMAN_IGNORE_CGROUPSV1_WARNING=1"]
        # Not in /var, where a busy disk delays the dozens of fsync calls for each container.
        storage = [f"--{option}={home / option}" for option in ("root", "runroot", "tmpdir")]
        self._command = ["env", *variables, "podman", *storage]
        self._run += ["--read-only-tmpfs=false"]  # as with Docker
        if not self.succeeds("image", "exists", base_image()):
            self._make_base_image(home / "base.tar")

    def _make_base_image(self, archive):
        """Make a stand-in for the Dockerfile's base image. It is larger than the real one."""
        output_of(
            *("mmdebstrap", "--variant=minbase", f"--include={_BASE_PACKAGES}"),
            "--dpkgopt=force-unsafe-io",
            # This machine's package mirror may use a private CA.
            f"--customize-hook=upload {_AUTHORITIES} {_AUTHORITIES}",
            *(base_image().rpartition("-")[2], archive),
        )
        self.ask("import", "--change=ENV PATH=/usr/bin:/usr/sbin", archive, base_image())
        archive.unlink()


def base_image():
    (name,) = set(re.findall(r"^FROM (\S+)", dockerfile(), re.MULTILINE))
    return f"docker.io/library/{name}"
