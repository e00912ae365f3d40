"""The Tiltfile, evaluated by a Starlark interpreter that records calls to Tilt's functions."""

from collections import defaultdict

import pytest
import starlark
from tests.deploy.checkout import ROOT
from tests.deploy.manifests import rendered

_TILT = ["docker_build", "k8s_resource", "k8s_yaml", "local_resource"]

# Tilt's `config` object, as a Starlark struct of two fake functions.
_CONFIG = "config = struct(define_bool = config_define_bool, parse = config_parse)\n"


def _played(**flags):
    """Evaluate the Tiltfile with these `tilt up --` flags, and return the recorded calls."""
    calls = defaultdict(list)
    module = starlark.Module()

    def record(name):
        def recorded(*positional, **named):
            calls[name].append((positional, named))

        return recorded

    def parse():
        defined = {positional[0] for positional, _ in calls["config_define_bool"]}
        given = {name.replace("_", "-"): value for name, value in flags.items()}
        assert given.keys() <= defined  # Tilt rejects undefined flags
        return given

    for name in [*_TILT, "config_define_bool"]:
        module.add_callable(name, record(name))
    module.add_callable("config_parse", parse)
    module.add_callable("kustomize", lambda folder: folder)
    dialect = starlark.Dialect.standard()
    dialect.enable_top_level_stmt = True  # as Tilt has it
    starlark.eval(
        module,
        starlark.parse("Tiltfile", _CONFIG + (ROOT / "Tiltfile").read_text(), dialect),
        starlark.Globals.extended_by([starlark.LibraryExtension.StructType]),
    )
    return calls


def _deployed(calls):
    (((folder,), _),) = calls["k8s_yaml"]
    return str(folder).removeprefix(".k8s/")


@pytest.mark.parametrize(
    ("flags", "folder", "built"),
    [({}, "overlays/local", {"mnc"}), ({"only_infra": True}, "infra", set())],
)
def test_tilt_resources_match_the_workloads_in_the_manifests(flags, folder, built):
    """Tilt rejects unknown resources. With --only-infra, mnc is neither built nor deployed."""
    calls = _played(**flags)
    assert _deployed(calls) == folder
    workloads = [item for item in rendered(folder) if item["kind"] == "StatefulSet"]
    resources = {positional[0] for positional, _ in calls["k8s_resource"]}
    assert resources == {item["metadata"]["name"] for item in workloads}
    known = resources | {positional[0] for positional, _ in calls["local_resource"]}
    for _, named in calls["k8s_resource"] + calls["local_resource"]:
        assert set(named.get("resource_deps", [])) <= known
    images = {
        container["image"].partition(":")[0]
        for item in workloads
        for container in item["spec"]["template"]["spec"]["containers"]
    }
    assert {positional[0] for positional, _ in calls["docker_build"]} == built <= images


def test_port_forwards_bind_only_to_localhost():
    """The development servers have no passwords, so other machines must not reach them."""
    forwards = [
        forward
        for _, named in _played()["k8s_resource"]
        for forward in named.get("port_forwards", [])
    ]
    assert len(forwards) == 3
    assert all(forward.startswith("127.0.0.1:") for forward in forwards)


def test_files_that_tilt_watches_exist_and_are_used_by_its_command():
    """Each path in the `deps` of the `local_resource` must also appear in its `cmd`."""
    ((_, named),) = _played()["local_resource"]
    for path in named["deps"]:
        assert (ROOT / path).is_file()
        assert path in named["cmd"]
