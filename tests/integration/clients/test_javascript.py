"""Features specific to the JavaScript client: TypeScript types, BSON types and abort signals."""

import json
import re
import shutil
from itertools import product
from pathlib import Path

import pytest
from tests.conformance.services import unlinked
from tests.support.consumers import require_current_node, run_tool
from tests.support.soak import variants

__all__ = ["unlinked"]

_ROOT = Path(__file__).parents[3]
_BABEL = "@babel/plugin-transform-modules-commonjs"
_TOOLS = ("jest@30", f"{_BABEL}@7", "publint@0.3", "@arethetypeswrong/cli@0.18", "rollup@4")
_WEBPACK = ("webpack@5", "webpack-cli@8")
_OF_OUTBOX = ("mongoose@8", "@opentelemetry/api@1", "@opentelemetry/sdk-trace-node@2")


@pytest.fixture(scope="module")
def project(client_packages, tmp_path_factory):
    """Install the programs in `javascript/`, with another version of `bson` than the driver's."""
    require_current_node()
    folder = tmp_path_factory.mktemp("project")
    shutil.copytree(Path(__file__).parent / "javascript", folder, dirs_exist_ok=True)
    manifest = json.loads((_ROOT / "clients" / "javascript" / "package.json").read_text())
    (folder / "package.json").write_text(json.dumps({"dependencies": manifest["devDependencies"]}))
    packages = (client_packages["javascript"], "@nats-io/transport-node", "mongodb@6", "bson@7")
    run_tool(
        "npm",
        "install",
        "--no-audit",
        "--prefer-offline",
        *packages,
        *_TOOLS,
        *_WEBPACK,
        *_OF_OUTBOX,
        cwd=folder,
    )
    shutil.copytree(folder / "node_modules" / "mnc-client", folder / "vendored")
    return folder


def test_the_manuals_examples_and_typical_handlers_compile_in_strict_typescript(project):
    for page in ("workers", "followers"):
        manual = (_ROOT / "docs" / f"{page}.md").read_text()
        (project / f"{page}.mts").write_text(manual.split("```js\n")[1].partition("```")[0])
    options = ("--strict", "--noEmit", "--skipLibCheck", "--module", "nodenext")
    run_tool("npx", "--no", "--", "tsc", *project.glob("*.[cm]ts"), *options, cwd=project)


def test_changes_use_the_mongodb_drivers_bson_types_with_both_import_and_require(project):
    """The JavaScript client's BSON values, such as ObjectIds, have the `mongodb` driver's classes.

    The `bson` package has separate builds for ES modules and CommonJS, whose classes differ.
    """
    for loader in ("import", "require"):
        run_tool("node", "changes.cjs", loader, cwd=project)


@pytest.mark.nightly
def test_the_package_is_sound_for_every_kind_of_module_resolution(project, client_packages):
    run_tool("npx", "--no", "--", "publint", "--strict", client_packages["javascript"], cwd=project)
    options = ("--no-definitely-typed", client_packages["javascript"])
    run_tool("npx", "--no", "--", "attw", *options, cwd=project)


def test_jest_loads_the_client_by_default_and_through_babel(project):
    """The second test converts the ES modules themselves, as with a vendored client."""
    source = (project / "drivers_types.mjs").read_text() + 'test("loads", () => {});'
    (project / "installed.test.js").write_text(source)
    (project / "vendored.test.js").write_text(
        source.replace('"mnc-client"', '"./vendored/mnc-client.mjs"')
    )
    config = {"transform": {r"\.m?js$": ["babel-jest", {"plugins": [_BABEL]}]}}
    options = ("--runInBand", "--cacheDirectory=cache", "--config", json.dumps(config))
    run_tool("npx", "--no", "--", "jest", *options, cwd=project)


_WITHOUT_BSON = """
import assert from "node:assert/strict";
import { makeChange } from "mnc-client";
const change = makeChange("insert", { _id: 1 });
assert.equal(change.id, 1);
assert.throws(() => change.bsonId, /npm install bson/);
"""
_REQUIRE = "const require = process.getBuiltinModule('module').createRequire(import.meta.url);"
"""What the driver itself needs in an ES module."""
_SUFFIXES = {"esm": "mjs", "cjs": "cjs"}
_CLIENTS = ("mnc-client", "./vendored/mnc-client.mjs")

_EXTERNALS = {
    "bundled": [],
    "external": ["mongodb", "bson"],
    "external but bson": ["mongodb"],
    "absent": [{"mongodb": "node-commonjs mongodb", "bson": "node-commonjs bson"}],
}
"""webpack's `externals`. It warns about any other package that isn't installed."""

_WEBPACK_CASES = [
    (kind, driver, "mnc-client")
    for kind, driver in (("cjs", "external"), ("esm", "external"), ("cjs", "absent"))
]


def _application(project, folder, client, driver):
    """Write `app.mjs`, beside the packages that it needs for its build."""
    source = _WITHOUT_BSON if driver == "absent" else (project / "drivers_types.mjs").read_text()
    (folder / "app.mjs").write_text(source.replace("mnc-client", client))
    for copied in ("vendored", "node_modules/mnc-client"):
        shutil.copytree(project / copied, folder / copied)
    for name in ("@nats-io", *(() if driver == "absent" else ("mongodb", "bson"))):
        (folder / "node_modules" / name).symlink_to(project / "node_modules" / name)


def _run_from_elsewhere(bundle):
    """Like a process manager, whose own script and folder aren't the application's."""
    run_tool("node", "--eval", f"import({json.dumps(str(bundle))})", cwd="/")


@pytest.mark.parametrize("client", _CLIENTS)
@pytest.mark.parametrize("driver", _EXTERNALS)
@pytest.mark.parametrize("kind", _SUFFIXES)
def test_a_bundle_has_the_drivers_bson_types(project, tmp_path, kind, driver, client):
    """Without the driver and `bson`, only the BSON fields fail."""
    _application(project, tmp_path, client, driver)
    bundle = tmp_path / f"dist/app.{_SUFFIXES[kind]}"
    options = {
        "bundled": [f"--banner:js={_REQUIRE}"] if kind == "esm" else [],
        "external": ["--external:mongodb", "--external:bson"],
        "external but bson": ["--external:mongodb"],
        "absent": [],
    }[driver]
    options += ["--bundle", "--platform=node", f"--format={kind}", f"--outfile={bundle}"]
    run_tool(project / "node_modules/.bin/esbuild", "app.mjs", *options, cwd=tmp_path)
    if "external" not in driver:
        shutil.rmtree(tmp_path / "node_modules")
    _run_from_elsewhere(bundle)


@pytest.mark.nightly
@pytest.mark.parametrize("driver", ["external", "absent"])
@pytest.mark.parametrize("kind", _SUFFIXES)
def test_rollup_bundles_a_vendored_client_without_plugins(project, tmp_path, kind, driver):
    _application(project, tmp_path, "./vendored/mnc-client.mjs", driver)
    bundle = tmp_path / f"dist/app.{_SUFFIXES[kind]}"
    options = (f"--format={kind}", f"--file={bundle}")
    run_tool(project / "node_modules/.bin/rollup", "app.mjs", *options, cwd=tmp_path)
    _run_from_elsewhere(bundle)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "driver", "client"),
    [
        *_WEBPACK_CASES,
        *variants(
            *(it for it in product(_SUFFIXES, _EXTERNALS, _CLIENTS) if it not in _WEBPACK_CASES)
        ),
    ],
)
def test_webpack_bundles_the_client_without_warnings(project, tmp_path, kind, driver, client):
    """Strict builds fail on a warning. The driver has its own, about its optional packages."""
    _application(project, tmp_path, client, driver)
    bundle = tmp_path / f"dist/app.{_SUFFIXES[kind]}"
    config = {
        "mode": "production",
        "target": "node20",
        "entry": "./app.mjs",
        "output": {"filename": bundle.name, "module": kind == "esm"},
        "experiments": {"outputModule": kind == "esm"},
        "optimization": {"minimize": False},
        "externals": _EXTERNALS[driver],
        "externalsType": "module" if kind == "esm" else "commonjs",
    }
    ignored = r"ignoreWarnings: [{module: /node_modules\/mongodb\//}]"
    (tmp_path / "webpack.config.cjs").write_text(
        f"module.exports = {{...{json.dumps(config)}, {ignored}}};"
    )
    run_tool(project / "node_modules/.bin/webpack", "--fail-on-warnings", cwd=tmp_path)
    if "external" not in driver:
        shutil.rmtree(tmp_path / "node_modules")
    _run_from_elsewhere(bundle)


def test_a_rejected_promise_or_a_timeout_in_a_handler_counts_as_a_failed_attempt(project, unlinked):
    """A JavaScript worker counts a handler's rejection or timeout towards `maxAttempts`.

    That includes a rejection with `undefined` or an AbortError, and a handler that hangs and
    ignores its abort signal.
    """
    unlinked.insert([1])
    run_tool("node", "handlers.mjs", unlinked.nats.url, cwd=project)


def test_the_manuals_outbox_leads_from_a_transaction_to_an_ordered_and_traced_handler(
    project, deploy, start_own_nats
):
    guide = (_ROOT / "docs" / "outbox.md").read_text()
    blocks = re.findall(r"```(?:toml|js)\n(.*?)```", guide, re.DOTALL)
    for name, block in zip(("mnc.toml", "shop.mjs", "billing.mjs"), blocks, strict=True):
        (project / name).write_text(block)
    deployment = deploy(
        nats_server=start_own_nats(),
        collections=["outbox"],
        NATS_STREAM_NAME="cs",
        MNC_CONFIG=str(project / "mnc.toml"),
    )
    deployment.start_ready()
    run_tool(
        "node", "outbox.mjs", deployment.settings["MONGO_URI"], deployment.nats_url, cwd=project
    )
