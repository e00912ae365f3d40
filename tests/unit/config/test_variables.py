"""`${NAME}` in the TOML file is expanded from the environment, or reported if it can't be."""

import os

import pytest

from mnc.cli.command_settings import command_settings, nats_settings
from mnc.config import find_setting_warnings, load_settings, setting_descriptions
from mnc.errors import ConfigError
from mnc.model import Namespace

_SECRET = "a-secret-of-16-characters"  # noqa: S105 - for tests


@pytest.fixture
def environ_with(tmp_path):
    """Return a function that writes a TOML file and returns an environment that points to it."""

    def environ(text, **variables):
        path = tmp_path / "mnc.toml"
        path.write_text(f'mongo_watch_collections = ["users", "movies"]\n{text}')
        uri = {} if "mongo_uri" in text else {"MONGO_URI": "mongodb://127.0.0.1/shop"}
        return {"MNC_CONFIG": str(path), **uri, **variables}

    return environ


def _warnings(environ):
    return [it.problem for it in find_setting_warnings(environ, load_settings(environ))]


def test_environment_variables_are_expanded_in_toml_strings_arrays_and_sections(environ_with):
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


def test_variables_are_not_expanded_in_a_pipeline(environ_with):
    """A pipeline may need to match documents that contain literal text such as `${USER}`."""
    environ = environ_with("""mongo_pipeline = '[{"$match":{"a":"${USER}"}}]'""", USER="ada")
    assert load_settings(environ).mongo_pipeline == '[{"$match":{"a":"${USER}"}}]'
    assert _warnings(environ) == []


@pytest.mark.parametrize("field", [row.field for row in setting_descriptions() if row.is_secret])
@pytest.mark.parametrize("variables", [{}, {"SECRET_OF_THE_SHOP": " "}], ids=["unset", "empty"])
def test_a_secret_that_refers_to_an_unset_variable_is_reported(environ_with, field, variables):
    """An error or a warning names the variable, so `${NAME}` isn't silently used as the secret."""
    user = 'nats_user = "mnc"' if field == "nats_password" else ""
    environ = environ_with(f'{field} = "${{SECRET_OF_THE_SHOP}}"\n{user}', **variables)
    try:
        (said,) = _warnings(environ)
    except ConfigError as error:
        said = str(error)
    assert field in said.lower()
    assert "the variable SECRET_OF_THE_SHOP is not set" in said


@pytest.mark.parametrize("text", ["${env:TOKEN}", "${TOKEN:-hunter2}", "$TOKEN", "a${hunter2}b"])
def test_an_unsupported_placeholder_in_a_secret_is_kept_literally_with_a_warning(
    environ_with, text
):
    """Text such as `$TOKEN` may be a real password, so it must keep working and not be printed."""
    environ = environ_with(f'nats_token = "{text}"', TOKEN=_SECRET)
    assert load_settings(environ).nats_token.get_secret_value() == text
    (warning,) = _warnings(environ)
    assert warning.startswith("nats_token in ")
    assert "hunter2" not in warning


def test_an_unexpanded_placeholder_in_a_secret_environment_variable_is_reported(environ_with):
    """`docker run --env-file` and systemd's EnvironmentFile don't expand `${NAME}`."""
    (warning,) = _warnings(environ_with("", NATS_TOKEN="${TOKEN}"))  # noqa: S106
    assert warning.startswith("NATS_TOKEN in the environment is used literally")


def test_cli_commands_warn_about_an_unexpanded_variable_in_the_mask_key(
    environ_with, monkeypatch, capsys
):
    """MONGO_MASK_KEY, the key for hashing masked fields, is `${NAME}` with the variable unset.

    Commands such as `mnc preview` and `mnc verify` would use that literal text as the key, so they
    print a warning.
    """
    monkeypatch.setattr(os, "environ", environ_with('mongo_mask_key = "${SECRET_OF_THE_SHOP}"'))
    command_settings()
    assert "mongo_mask_key" in capsys.readouterr().err


def test_commands_that_only_need_nats_also_expand_variables(environ_with):
    """Commands such as `mnc tail` replace `${TOKEN}` in the config file with the variable's value.

    The replacement works even if a setting that they don't use, here HTTP_PORT, is invalid.
    """
    environ = environ_with('nats_token = "${TOKEN}"', TOKEN=_SECRET, HTTP_PORT="wrong")
    assert nats_settings(environ).nats_token.get_secret_value() == _SECRET
