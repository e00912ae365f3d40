"""`${NAME}` in the TOML file is replaced, or else it is reported."""

import os

import pytest

from mnc.cli.command_settings import command_settings, nats_settings
from mnc.config import find_setting_warnings, load_settings, setting_descriptions
from mnc.errors import ConfigError
from mnc.model import Namespace

_SECRET = "a-secret-of-16-characters"  # noqa: S105 - for tests


@pytest.fixture
def environ_with(tmp_path):
    """Give the function that returns an environment whose TOML file has a text."""

    def environ(text, **variables):
        path = tmp_path / "mnc.toml"
        path.write_text(f'mongo_watch_collections = ["users", "movies"]\n{text}')
        uri = {} if "mongo_uri" in text else {"MONGO_URI": "mongodb://127.0.0.1/shop"}
        return {"MNC_CONFIG": str(path), **uri, **variables}

    return environ


def _warnings(environ):
    return [it.problem for it in find_setting_warnings(environ, load_settings(environ))]


def test_variables_are_replaced_in_strings_arrays_and_sections(environ_with):
    text = """
        mongo_uri = "mongodb://mnc:${PASSWORD}@${host}/shop"
        mongo_mask_key = "${KEY}"
        http_port = "${PORT}"
        [[collections]]
        match = ["${FIRST}"]
        nats_stream_name = "${FIRST}_events"
    """
    variables = {"PASSWORD": "${KEY}", "host": "db", "KEY": _SECRET, "PORT": "80", "FIRST": "users"}
    environ = environ_with(text, **variables)
    settings = load_settings(environ)
    assert settings.mongo_uri.get_secret_value() == "mongodb://mnc:${KEY}@db/shop"
    assert settings.mongo_mask_key.get_secret_value() == _SECRET
    assert settings.http_port == 80
    assert settings.for_collection(Namespace("shop", "users")).nats_stream_name == "users_events"
    assert _warnings(environ) == []


def test_a_pipeline_keeps_its_strings(environ_with):
    """It may select documents that contain a template."""
    environ = environ_with("""mongo_pipeline = '[{"$match":{"a":"${USER}"}}]'""", USER="ada")
    assert load_settings(environ).mongo_pipeline == '[{"$match":{"a":"${USER}"}}]'
    assert _warnings(environ) == []


@pytest.mark.parametrize("field", [row.field for row in setting_descriptions() if row.is_secret])
@pytest.mark.parametrize("variables", [{}, {"SECRET_OF_THE_SHOP": " "}], ids=["unset", "empty"])
def test_no_placeholder_silently_becomes_a_secret(environ_with, field, variables):
    """Either the text is invalid for the setting, or there is a warning. Both name the variable."""
    user = 'nats_user = "mnc"' if field == "nats_password" else ""
    environ = environ_with(f'{field} = "${{SECRET_OF_THE_SHOP}}"\n{user}', **variables)
    try:
        (said,) = _warnings(environ)
    except ConfigError as error:
        said = str(error)
    assert field in said.lower()
    assert "the variable SECRET_OF_THE_SHOP is not set" in said


@pytest.mark.parametrize("text", ["${env:TOKEN}", "${TOKEN:-hunter2}", "$TOKEN", "a${hunter2}b"])
def test_other_placeholders_stay_and_are_reported_without_their_text(environ_with, text):
    """They may be a real password, which has to keep working and must not be printed."""
    environ = environ_with(f'nats_token = "{text}"', TOKEN=_SECRET)
    assert load_settings(environ).nats_token.get_secret_value() == text
    (warning,) = _warnings(environ)
    assert warning.startswith("nats_token in ")
    assert "hunter2" not in warning


def test_a_placeholder_in_a_secret_variable_is_reported(environ_with):
    """`docker run --env-file` and systemd's EnvironmentFile replace nothing."""
    (warning,) = _warnings(environ_with("", NATS_TOKEN="${TOKEN}"))  # noqa: S106
    assert warning.startswith("NATS_TOKEN in the environment is used literally")


def test_every_command_warns(environ_with, monkeypatch, capsys):
    """`mnc preview` and `mnc verify` hash with the key, too."""
    monkeypatch.setattr(os, "environ", environ_with('mongo_mask_key = "${SECRET_OF_THE_SHOP}"'))
    command_settings()
    assert "mongo_mask_key" in capsys.readouterr().err


def test_commands_that_only_need_nats_see_the_variables(environ_with):
    """They leave out wrong settings that they don't need, but no other variables."""
    environ = environ_with('nats_token = "${TOKEN}"', TOKEN=_SECRET, HTTP_PORT="wrong")
    assert nats_settings(environ).nats_token.get_secret_value() == _SECRET
