"""The pytest plugin that selects and judges a release's tests, in the folders of `__main__.py`."""

import inspect
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import tty
from contextlib import suppress
from pathlib import Path

import pytest
from tests.compatibility.internals import depends_on_internals

_HERE = Path(__file__).parent
_CHECKOUT = _HERE.parents[1]
_RELEASE = _CHECKOUT.with_name("release")

_PYTHON_PATH = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}
"""The path with which `__main__.py` has found the current `mnc`."""

_SAMPLE = (
    "tests/deploy/test_chart.py",
    "tests/deploy/test_manifests.py",
    "tests/faults/test_kill.py",
    "tests/integration/clients/test_clients.py::test_the_python_client_converts_ids_to_subject_tokens_and_keys_and_back",
    "tests/integration/clients/test_conformance.py::test_a_killed_consumer_resumes_without_gaps_or_duplicates",
    "tests/integration/clients/test_conformance.py::test_a_malformed_position_or_an_unknown_stream_name_is_an_error",
    "tests/integration/clients/test_conformance.py::test_the_loss_of_the_last_event_is_an_error",
    "tests/integration/sink/test_sink.py::test_documents_that_jsonb_rejects_are_kept",
    "tests/integration/sink/test_sink.py::test_erasing_events_that_the_sink_has_already_read_is_not_reported_as_a_loss",
    "tests/integration/sink/test_sink.py::test_verify_lists_the_rows_that_differ",
    "tests/integration/commands/test_event_schema.py::test_messages_match_their_schema",
    "tests/integration/commands/test_requests.py",
    "tests/integration/settings/test_settings.py",
    "tests/integration/commands/test_status.py",
    "tests/integration/commands/test_stream_commands.py::test_tail_with_an_id_shows_the_events_and_dead_letters_of_matching_documents",
    "tests/integration/commands/test_stream_commands.py::test_dead_letters_are_listed_and_removed",
    "tests/integration/commands/test_verify.py",
    "tests/unit/cli/test_entry_point.py",
)
"""What `--sample` runs. A file stands for those of its tests that aren't marked as slow."""

_HUNG_UP = r"(?s)Exception in thread \S+ \(accept\).*sendall.*(ConnectionReset|BrokenPipe)Error"
"""The stub server in a release's test_status.py fails if `mnc status` hangs up on an oversized
answer, as the test demands, before the rest of that answer fits into the socket's buffers."""

_MISSING = re.compile(r"on PATH|isn't installed|no registry|no history|no Docker")
"""Why a release without `tests/support/missing.py` skips a test that must fail in CI."""


def pytest_addoption(parser):
    parser.addoption("--release", help="the full hash of the commit that the tests are from")
    parser.addoption("--sample", action="store_true", help="run a few tests of each program")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests():
    """Give the test helpers the release's package, but with the current command line."""
    sys.path.insert(0, str(_RELEASE / "src"))
    import mnc.cli  # noqa: PLC0415 - only now is it the release's

    mnc.cli.run = _run_current_mnc


def _run_current_mnc(arguments):
    """Replace `mnc.cli.run`, with which tests run a command in their own process."""
    command = [sys.executable, "-P", "-m", "mnc", *arguments]
    # Tests replace os.environ, which a new process doesn't inherit by itself.
    environ = _PYTHON_PATH | dict(os.environ)
    reading, writing = os.openpty() if sys.stdout.isatty() else os.pipe()
    if os.isatty(writing):
        tty.setraw(writing)  # or each line would end with a carriage return
    with tempfile.TemporaryFile("w+") as errors:
        with subprocess.Popen(command, env=environ, stdout=writing, stderr=errors) as process:
            os.close(writing)
            sys.stdout.write(_read_and_close(reading))
        errors.seek(0)
        sys.stderr.write(errors.read())
    return process.returncode


def _read_and_close(descriptor):
    output = bytearray()
    with suppress(OSError):  # a terminal ends with EIO
        while chunk := os.read(descriptor, 65536):
            output += chunk
    os.close(descriptor)
    return output.decode()


def pytest_configure(config):
    config.addinivalue_line("filterwarnings", f"ignore:{_HUNG_UP}")
    config.pluginmanager.register(_Compatibility(config))


class _Compatibility:
    """One instance runs in each worker of `pytest -n`, and one in the process that reports."""

    def __init__(self, config):
        self._config = config
        by_commit = tomllib.loads((_HERE / "expected_failures.toml").read_text())
        self._expected = {
            entry["test"]: entry
            for commit, entries in by_commit.items()
            if config.option.release.startswith(commit)
            for entry in entries
        }
        self._selection = {"selected": 0, "internal": 0, "unmatched": []}

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        internal = {item for item in items if _is_internal(item)}
        items[:] = [item for item in items if item not in internal]
        unmatched = set(self._expected) | set(_SAMPLE if config.option.sample else ())
        for item in items:
            if entry := self._entry_for(item):
                item.add_marker(pytest.mark.xfail(reason=entry["reason"], strict=True))
                unmatched.discard(entry["test"])
        yield  # the release's conftest.py marks slow tests, and pytest applies -k and -m
        if config.option.sample:
            items[:] = [item for item in items if _sample_entries(item)]
            unmatched.difference_update(*map(_sample_entries, items))
        has_collected_all = not (config.option.file_or_dir or config.getoption("lf"))
        self._selection = {
            "selected": len(items),
            "internal": len(internal),
            "unmatched": sorted(unmatched) if has_collected_all else [],
        }

    def _entry_for(self, item):
        """Return the test's expected failure. An entry without parameters stands for all."""
        return self._expected.get(item.nodeid) or self._expected.get(item.nodeid.partition("[")[0])

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        entry = self._entry_for(item)
        if entry and hasattr(report, "wasxfail") and entry["error"] not in call.excinfo.exconly():
            del report.wasxfail  # the listed reason doesn't explain this failure
            report.outcome = "failed"
        is_missing = report.skipped and _MISSING.search(str(call.excinfo.value))
        if is_missing and os.environ.get("MNC_REQUIRE_TOOLS") == "1":
            report.outcome, report.longrepr = "failed", str(call.excinfo.value)
        return report

    def pytest_testnodedown(self, node):
        self._selection = getattr(node, "workeroutput", {}).get("selection", self._selection)

    def pytest_sessionfinish(self, session):
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput["selection"] = self._selection
        elif self._selection["unmatched"]:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        write = terminalreporter.write_line
        terminalreporter.section(f"the tests of {self._config.option.release[:8]}")
        for entry in self._selection["unmatched"]:
            write(f"ERROR {entry} - listed in tests/compatibility, but matches no test", red=True)
        write(
            f"{self._selection['selected']} selected, "
            f"{self._selection['internal']} excluded for internals"
        )


def _is_internal(item):
    fixtures = item._fixtureinfo.name2fixturedefs
    # Every test has the autouse fixtures, so they say nothing about this one.
    functions = [it[-1].func for it in fixtures.values() if not it[-1]._autouse]
    functions = map(inspect.unwrap, [item.function, *functions])
    names = [f"{it.__module__}.{it.__qualname__.partition('.')[0]}" for it in functions]
    return depends_on_internals(_CHECKOUT, names)


def _sample_entries(item):
    names = {item.nodeid.partition("[")[0]}
    if not item.get_closest_marker("slow"):
        names.add(item.nodeid.partition("::")[0])
    return names.intersection(_SAMPLE)
