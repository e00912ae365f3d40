"""`${NAME}` in the TOML file is expanded from the environment, and an error if it can't be."""

import os

import pytest

from mnc.commands.cli.command_settings import command_settings, nats_settings
from mnc.config import find_setting_warnings, load_safe_settings, setting_descriptions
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
    return [it.problem for it in find_setting_warnings(environ, load_safe_settings(environ))]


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
    settings = load_safe_settings(environ)
    assert settings.mongo_uri.get_secret_value() == "mongodb://mnc:${KEY}@db/shop"
    assert settings.mongo_mask_key.get_secret_value() == _SECRET
    assert settings.http_port == 80
    assert settings.for_collection(Namespace("shop", "users")).nats_stream_name == "users_events"
    assert _warnings(environ) == []


def test_variables_are_not_expanded_in_a_pipeline(environ_with):
    """A pipeline may need to match documents that contain literal text such as `${USER}`."""
    environ = environ_with("""mongo_pipeline = '[{"$match":{"a":"${USER}"}}]'""", USER="ada")
    assert load_safe_settings(environ).mongo_pipeline == '[{"$match":{"a":"${USER}"}}]'
    assert _warnings(environ) == []


@pytest.mark.parametrize("field", [row.field for row in setting_descriptions() if row.is_secret])
@pytest.mark.parametrize("variables", [{}, {"SECRET_OF_THE_SHOP": " "}], ids=["unset", "empty"])
def test_a_secret_that_refers_to_an_unset_variable_is_rejected(environ_with, field, variables):
    """The placeholder's text is known to every reader of the file."""
    user = 'nats_user = "mnc"' if field == "nats_password" else ""
    environ = environ_with(f'{field} = "${{SECRET_OF_THE_SHOP}}"\n{user}', **variables)
    with pytest.raises(ConfigError, match="the variable SECRET_OF_THE_SHOP is not set") as caught:
        load_safe_settings(environ)
    assert field in str(caught.value).lower()


@pytest.mark.parametrize(
    "text", ["${env:TOKEN}", "${TOKEN:-hunter2}", "$TOKEN", "$(TOKEN)", "a${hunter2}b"]
)
@pytest.mark.parametrize("is_in_file", [True, False])
def test_any_other_placeholder_is_rejected_without_being_printed(environ_with, text, is_in_file):
    """`docker run --env-file` and systemd's EnvironmentFile expand nothing."""
    environ = environ_with(f'nats_token = "{text}"' * is_in_file, TOKEN=_SECRET)
    with pytest.raises(ConfigError, match="would be used literally") as caught:
        load_safe_settings(environ if is_in_file else {**environ, "NATS_TOKEN": text})
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "value"),
    [("$${TOKEN}", "${TOKEN}"), ("a$${b:-c}", "a${b:-c}"), ("$$", "$$"), ("a${8!}$B", "a${8!}$B")],
)
def test_a_password_can_contain_what_looks_like_a_placeholder(environ_with, text, value):
    for environ in environ_with("", NATS_TOKEN=text), environ_with(f'nats_token = "{text}"'):
        assert load_safe_settings(environ).nats_token.get_secret_value() == value


def test_a_placeholder_in_an_overridden_value_does_not_matter(environ_with):
    environ = environ_with('mongo_mask_key = "${UNSET}"', MONGO_MASK_KEY=_SECRET)
    assert load_safe_settings(environ).mongo_mask_key.get_secret_value() == _SECRET


def test_a_command_that_handles_no_documents_only_warns_about_a_placeholder(
    environ_with, monkeypatch, capsys
):
    """An operator can pause a collection without knowing the mask key."""
    monkeypatch.setattr(os, "environ", environ_with('mongo_mask_key = "${SECRET_OF_THE_SHOP}"'))
    command_settings()
    assert "mongo_mask_key" in capsys.readouterr().err


def test_commands_that_only_need_nats_also_expand_variables(environ_with):
    """Commands such as `mnc tail` replace `${TOKEN}` in the config file with the variable's value.

    The replacement works even if a setting that they don't use, here HTTP_PORT, is invalid.
    """
    environ = environ_with('nats_token = "${TOKEN}"', TOKEN=_SECRET, HTTP_PORT="wrong")
    assert nats_settings(environ).nats_token.get_secret_value() == _SECRET
