"""The marker `setting`, with which a test declares the settings whose effect it observes.

    @pytest.mark.setting("NATS_CLOUDEVENTS", "NATS_SUBJECT")
    def test_messages_have_the_configured_form(deploy): ...

Three checks keep these declarations true:

- `tests/arch/test_setting_coverage.py` fails for a setting that no test declares.
- A test fails unless it has started `mnc serve` with a non-default value of each declared setting.
- `--drop-settings` runs a test once for each declared setting, without passing that variable to
  `mnc serve`, and expects it to fail. A test that still passes doesn't observe the setting.
"""

from contextlib import suppress

import pytest
from tests.support.connector import ConnectorProcess

from mnc.config import Settings, load_settings
from mnc.errors import ConfigError


def add_option(parser):
    parser.addoption(
        "--drop-settings",
        action="store_true",
        help="expect each test with the marker `setting` to fail without each of its settings",
    )


def pytest_generate_tests(metafunc):
    """With `--drop-settings`, make one test for each declared setting."""
    declared = _declared(metafunc.definition)
    if declared and metafunc.config.getoption("--drop-settings"):
        must_fail = pytest.mark.xfail(reason="the setting was dropped", strict=True)
        # Without NATS_SERVER_URL, mnc would write to whatever server has the default port.
        names = [name for name in declared if name != "NATS_SERVER_URL"]
        variants = [pytest.param(name, marks=must_fail) for name in names]
        metafunc.parametrize("declared_settings", variants, indirect=True)


@pytest.fixture(autouse=True)
def declared_settings(request):
    """Fail a test that hasn't given `mnc serve` a non-default value of a setting it declares."""
    unused = set(_declared(request.node))
    if not unused:
        yield
        return
    dropped = getattr(request, "param", None)
    start = ConnectorProcess.__init__

    def start_and_record(connector, settings, **options):
        unused.difference_update(_non_default(settings))
        start(connector, {name: settings[name] for name in settings.keys() - {dropped}}, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ConnectorProcess, "__init__", start_and_record)
        yield
    if dropped is None:
        assert not unused, f"`mnc serve` never had a non-default value of {sorted(unused)}"


def _declared(node):
    return [name for marker in node.iter_markers("setting") for name in marker.args]


def _non_default(environ):
    """Return the names of the settings that differ from their defaults, in any section, too."""
    with suppress(ConfigError):
        settings = load_settings(environ)
        return {
            name.upper()
            for scope in (settings, *settings.for_sections)
            for name in type(scope).model_fields
            if getattr(scope, name) != Settings.model_fields[name].default
        }
    return set()
