"""Loading settings from the environment, files and NATS contexts, without revealing secrets."""

import json
import traceback

import pytest

from mnc.commands.cli.command_settings import nats_settings
from mnc.config import load_settings, setting_descriptions, settings_in_force
from mnc.config.load import unknown_variables
from mnc.errors import ConfigError

_ENOUGH = {"MONGO_URI": "mongodb://127.0.0.1:27017/shop", "MONGO_WATCH_COLLECTIONS": "users,movies"}


def _problem(**variables):
    with pytest.raises(ConfigError) as caught:
        load_settings(_ENOUGH | variables)
    return str(caught.value)


def test_the_name_of_the_notices_stream_must_be_valid_and_unused(tmp_path):
    """NATS_NOTICES publishes operational notices to a second stream, named `<stream>_notices`.

    That name must fit NATS' limit of 255 bytes, and no collection may publish its events to that
    stream.
    """
    load_settings(_ENOUGH | {"NATS_NOTICES": "true", "NATS_STREAM_NAME": "x" * 247})
    assert "255 bytes" in _problem(NATS_NOTICES="true", NATS_STREAM_NAME="x" * 248)
    path = tmp_path / "mnc.toml"
    path.write_text('[[collections]]\nmatch = "users"\nnats_stream_name = "cs_notices"')
    assert "the stream cs_notices" in _problem(NATS_NOTICES="true", MNC_CONFIG=str(path))


def test_an_empty_variable_is_treated_as_unset():
    """Compose files and Kubernetes manifests often define variables with empty values."""
    assert load_settings(_ENOUGH | {"HTTP_PORT": "", "NATS_STREAM_NAME": " "}).http_port == 3000
    with pytest.raises(ConfigError) as caught:
        load_settings(_ENOUGH | {"MONGO_URI": ""})
    assert caught.value.setting == "MONGO_URI"
    assert "is not set" in str(caught.value)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("MONGO_WATCH_COLLECTIONS", ","),
        ("MONGO_WATCH_COLLECTIONS", "users,users"),
        ("MONGO_WATCH_COLLECTIONS", "users,!u*"),
        ("MONGO_WATCH_COLLECTIONS", "x" * 251),
        ("MONGO_WATCH_OPERATIONS", "insert,upsert"),
        ("MONGO_RESUME_TOKENS_COLLECTION", "system.tokens"),
        ("MONGO_RESUME_TOKENS_COLLECTION", "tokens."),
        ("MONGO_RESUME_TOKENS_COLLECTION", "cs..tokens"),
        ("NATS_INBOX_PREFIX", "cs.replies"),
        ("HTTP_PORT", "tcp://10.0.0.1:80"),
        ("PUBLISH_MAX_INFLIGHT_BYTES", "1023KiB"),
        ("PUBLISH_MAX_INFLIGHT_BYTES", "32Mi"),
        ("PUBLISH_MAX_INFLIGHT_BATCHES", "41"),
        ("NATS_ACK_TIMEOUT_S", "nan"),
        ("CHECKPOINT_INTERVAL_S", "-1"),
        ("LOG_FORMAT", "xml"),
    ],
)
def test_an_invalid_value_gets_a_one_line_error(setting, value):
    """The error names the setting, the value, its source, and the allowed values."""
    with pytest.raises(ConfigError) as caught:
        load_settings(_ENOUGH | {setting: value})
    assert caught.value.setting == setting
    text = str(caught.value)
    assert text.startswith(f"{setting}: found {value!r}"[:80])
    assert "in the environment" in text
    assert "allowed: " in text
    assert "\n" not in text


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("nats_stream = 'x'", "'nats_stream' is not a setting (did you mean 'nats_stream_name'?)"),
        ("HTTP_PORT = 1", "'HTTP_PORT' is not a setting (did you mean 'http_port'?)"),
        ("[mongo]\nuri = 'x'", "'mongo' is not a setting"),
        ("http_port = 1\nmongo_uri = mongodb://u:hunter2@h/db", "line 2"),
        ("http_port = [1]", "HTTP_PORT: found [1] in {path};"),
    ],
)
def test_a_mistake_in_toml_is_explained(tmp_path, text, problem):
    """The error names the file, suggests the right name, and shows no secret."""
    path = tmp_path / "mnc.toml"
    path.write_text(text)
    said = _problem(MNC_CONFIG=str(path))
    assert problem.format(path=path) in said
    assert str(path) in said
    assert "hunter2" not in said


@pytest.mark.parametrize("variable", ["MNC_CONFIG", "NATS_SERVER_URL_FILE"])
def test_an_unreadable_file_is_an_error(tmp_path, variable):
    """The error names both the path and the environment variable that points to it."""
    binary = tmp_path / "binary"
    binary.write_bytes(b"\x80")
    for path in (tmp_path / "missing", tmp_path, binary):
        problem = _problem(**{variable: str(path)})
        assert problem.startswith(f"{variable}: ")
        assert str(path) in problem


@pytest.mark.parametrize(
    ("variable", "text", "problem"),
    [
        ("MONGO_URI_FILE", "mongodb://h/db", "MONGO_URI is set too; unset one of them"),
        ("NATS_SERVER_URL_FILE", "\n", "is empty"),
    ],
)
def test_a_secret_file_that_is_empty_or_conflicts_with_its_variable_is_rejected(
    tmp_path, variable, text, problem
):
    """A secret can be read from a file, for example with MONGO_URI_FILE in place of MONGO_URI.

    An empty file, or setting both variables, indicates a broken deployment, so mnc doesn't guess a
    value.
    """
    path = tmp_path / "secret"
    path.write_text(text)
    assert problem in _problem(**{variable: str(path)})


_PART = "hunter2"
_URIS_WITH_A_SECRET = [
    "mongodb://user:hunter2@h/",
    "mongodb://user:hunter2@h",
    "mongodb://user:hunter2@h:port/db",
    "mongodb://user:hun/hunter2@h/db",
    "mongodb://user:#?/hunter2@h/db",
    "mongodb://user:hunter2@/db",
    "mongodb://hunter2:70000/db",
    "mongodb://h/hunter2@h/db",
    "mongodb://h/hunter2.db",
    "mongodb+srv://user:hunter2@a,b/db",
    "mongo://user:hunter2@h/db",
    "user:hunter2",
    "nats://hunter2@",
    "nats://user:hun#hunter2@h:4222",
    "nats://user:hun/hunter2@h:4222",
    "nats://user:hunter2@h:port",
    "nats://user:hunter2@[::1",
    "nats://user:hun,hunter2@h",
    "http://user:hunter2@h",
    "ws://user:hun/hunter2@h",
    "wss://user:hunter2@h,nats://h",
]


@pytest.mark.parametrize(
    "setting", ["MONGO_URI", "NATS_SERVER_URL", "MONGO_URI_FILE", "NATS_SERVER_URL_FILE"]
)
def test_the_error_for_an_invalid_uri_does_not_reveal_its_password(tmp_path, setting):
    """The password appears in neither the message nor the traceback."""
    environ = dict(_ENOUGH)
    environ.pop(setting.removesuffix("_FILE"), None)
    path = tmp_path / "uri"
    for uri in _URIS_WITH_A_SECRET:
        path.write_text(uri)
        environ[setting] = str(path) if setting.endswith("_FILE") else uri
        with pytest.raises(ConfigError) as caught:
            load_settings(environ)
        assert caught.value.setting == setting.removesuffix("_FILE")
        assert _PART not in "".join(traceback.format_exception(caught.value))
        assert caught.value.__context__ is None


@pytest.mark.parametrize(
    "setting",
    ["MONGO_WATCH_COLLECTIONS", "NATS_STREAM_NAME", "HTTP_PORT", "MNC_CONFIG", "MONGO_URI_FILE"],
)
def test_a_uri_in_the_wrong_variable_is_masked(setting):
    """The error hides the URI's password, although that variable normally holds no secret."""
    with pytest.raises(ConfigError) as caught:
        load_settings({setting: f"mongodb://u:hunter2{'x' * 99}@h/db$*"})
    assert caught.value.setting in (setting, "MONGO_URI")
    assert _PART not in str(caught.value)


def _in_force(environ):
    return {setting.name: setting for setting in settings_in_force(environ)}


def test_variables_and_secret_files_take_precedence_over_the_toml_file(tmp_path):
    """Each effective setting is reported together with its source."""
    toml, secret = tmp_path / "mnc.toml", tmp_path / "uri"
    toml.write_text(
        'mongo_uri = "mongodb://h/toml"\nmongo_watch_collections = ["users", "with, comma"]\n'
        'http_port = 1\nnats_stream_name = "file"\n'
    )
    secret.write_text("mongodb://u:p@h/shop?x=y\n")
    environ = {"MNC_CONFIG": str(toml), "MONGO_URI_FILE": str(secret), "HTTP_PORT": "2"}
    settings = load_settings(environ)
    assert settings.mongo_uri.get_secret_value() == "mongodb://u:p@h/shop?x=y"
    assert (settings.http_port, settings.nats_stream_name) == (2, "file")
    assert settings.mongo_watch_collections == ("users", "with, comma")
    found = _in_force(environ | {"LOG_LEVEL": ""})
    shown = {name: (it.value, it.source, it.path) for name, it in found.items()}
    assert shown["MONGO_URI"] == ("mongodb://***@h/shop?***", "secret file", str(secret))
    assert shown["NATS_STREAM_NAME"] == ("file", "TOML file", str(toml))
    assert shown["HTTP_PORT"] == ("2", "environment", None)
    assert shown["LOG_LEVEL"] == ("info", "default", None)


def test_effective_settings_are_shown_in_the_syntax_that_users_write():
    """Defaults look the same as in the manual."""
    found = _in_force(_ENOUGH | {"PUBLISH_MAX_INFLIGHT_BYTES": "64MB", "NATS_TOKEN": "hush://hush"})
    assert found.keys() == {row.name for row in setting_descriptions()}
    assert found["PUBLISH_MAX_INFLIGHT_BYTES"].value == "64000000"
    assert found["NATS_TOKEN"].value == "***"
    for row in setting_descriptions():
        if found[row.name].source == "default":
            assert (found[row.name].value or "unset") == row.default


@pytest.mark.parametrize("watched", ["shop.tokens", "users,tokens", "crm.a,shop.tokens"])
def test_watching_the_checkpoint_collection_is_rejected(watched):
    """Each checkpoint write would cause an event, and that event another checkpoint write."""
    environ = {
        "MONGO_URI": "mongodb://127.0.0.1/shop",
        "MONGO_WATCH_COLLECTIONS": watched,
        "MONGO_RESUME_TOKENS_COLLECTION": "tokens",
    }
    with pytest.raises(ConfigError, match="it is also listed in MONGO_WATCH_COLLECTIONS"):
        load_settings(environ)
    load_settings({**environ, "MONGO_WATCH_COLLECTIONS": "crm.tokens"})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_config_and_secret_files_may_have_a_byte_order_mark(tmp_path, encoding):
    """Editors on Windows often add a byte order mark."""
    toml, secret = tmp_path / "mnc.toml", tmp_path / "uri"
    toml.write_text('mongo_watch_collections = ["Kühe"]\r\n', encoding=encoding)
    secret.write_text("mongodb://h/db\r\n", encoding=encoding)
    settings = load_settings({"MNC_CONFIG": str(toml), "MONGO_URI_FILE": str(secret)})
    assert settings.mongo_watch_collections == ("Kühe",)
    assert settings.mongo_uri.get_secret_value() == "mongodb://h/db"


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_a_file_in_another_encoding_is_rejected_with_the_remedy(tmp_path, encoding):
    (toml := tmp_path / "mnc.toml").write_text('mongo_watch_collections = "Kühe"', encoding)
    with pytest.raises(ConfigError, match="isn't UTF-8 text; save it with that encoding"):
        load_settings({"MNC_CONFIG": str(toml), "MONGO_URI": "mongodb://h/db"})


@pytest.mark.parametrize("mark", ["'", '"'])
def test_quotes_around_a_value_are_removed_except_from_passwords(tmp_path, mark):
    """`docker run --env-file` passes quotes through, but a password may really contain them."""
    path = tmp_path / "uri"
    path.write_text("nats://h:4222")
    plain = {
        "MONGO_URI": "mongodb://h/db",
        "MONGO_WATCH_COLLECTIONS": "users",
        "MONGO_PIPELINE": '[{"$match": {"a": 1}}]',
        "NATS_SERVER_URL_FILE": str(path),
        "NATS_STREAM_NAME": "shop",
        "HTTP_PORT": "3001",
        "NATS_USER": "mnc",
        "NATS_PASSWORD": "secret",
    }
    quoted = load_settings({name: f"{mark}{value}{mark}" for name, value in plain.items()})
    password = quoted.nats_password
    assert password.get_secret_value() == f"{mark}secret{mark}"
    assert quoted.model_copy(update={"nats_password": None}) == load_settings(plain).model_copy(
        update={"nats_password": None}
    )


@pytest.mark.parametrize(
    "written",
    [
        " users , movies, ",
        "'users','movies'",
        '"users", "movies"',
        '["users", "movies"]',
        '"users,movies"',
    ],
)
def test_a_list_setting_may_be_comma_separated_quoted_or_json(written):
    """Quotes may surround either the whole list or each item."""
    settings = load_settings(_ENOUGH | {"MONGO_WATCH_COLLECTIONS": written})
    assert settings.mongo_watch_collections == ("users", "movies")


def test_enumerated_setting_values_are_case_insensitive():
    """Few users remember the capitalization of names such as `updateLookup`."""
    settings = load_settings(
        _ENOUGH
        | {
            "MONGO_WATCH_OPERATIONS": "INSERT,dropdatabase",
            "MONGO_FULL_DOCUMENT": "updatelookup",
            "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "WhenAvailable",
            "LOG_LEVEL": "WARN",
        }
    )
    assert settings.mongo_watch_operations == ("insert", "dropDatabase")
    assert settings.mongo_full_document == "updateLookup"
    assert settings.mongo_full_document_before_change == "whenAvailable"
    assert settings.log_level == "warning"


def test_the_error_about_a_missing_setting_names_a_similar_variable():
    """Here the user has set MONGO_WATCH_COLLECTION, without the final S."""
    with pytest.raises(ConfigError, match="is not set, but MONGO_WATCH_COLLECTION is;"):
        load_settings({"MONGO_URI": "mongodb://h/db", "MONGO_WATCH_COLLECTION": "users"})


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("NATS_URL", "NATS_SERVER_URL"),
        ("NATS_SERVERS", "NATS_SERVER_URL"),
        ("MONGODB_URI", "MONGO_URI"),
        ("MONGO_COLLECTIONS", "MONGO_WATCH_COLLECTIONS"),
        ("MONGO_URL", "MONGO_URI"),
        ("NATS_STREAM", "NATS_STREAM_NAME"),
        ("NATS_CREDS", "NATS_CREDS_FILE"),
        ("NATS_PASS", "NATS_PASSWORD"),
        ("NATS_TLS_CA", "NATS_TLS_CA_FILE"),
    ],
)
def test_a_variable_name_from_another_tool_is_matched_to_the_intended_setting(variable, meant):
    """For an unknown environment variable, mnc suggests the setting that the user probably meant.

    Shared words matter more than similar spelling, so the suggestion for NATS_URL is
    NATS_SERVER_URL and not NATS_USER.
    """
    assert unknown_variables({variable: "x"}) == {variable: meant}


@pytest.mark.parametrize(
    "environ",
    [
        {},
        _ENOUGH,
        {"NATS_SERVICE_HOST": "x", "NATS_PORT_4222_TCP_ADDR": "x", "MONGO_SERVICE_PORT": "x"},
        {"MONGO_URI_FILE": "x", "MNC_CONFIG": "x"},
        {"HTTP_PROXY": "x", "NATS_PORT": "x", "MNC_VENV": "x"},
        {"NATS_STREAM_NAME": "x", "NATS_STREAM": "x"},
    ],
)
def test_unrelated_variables_are_ignored(environ):
    """Valid settings and variables such as HTTP_PROXY aren't reported as misspelt settings."""
    assert unknown_variables(environ) == {}


_EMPTY = {"description": "", "url": "", "socks_proxy": "", "token": "", "creds": "", "nsc": ""}
"""The `nats` CLI writes unset options as empty strings."""
_LOGIN = {"user": "u", "password": "p"}
_SEED = "SUACSSL3UAHUDXKFSNVUZRF5UHPMWZ6BFDTJ7M6USDXIEDNPPQYYYCU3VY"


@pytest.fixture
def save(tmp_path):
    def save(**values):
        folder = tmp_path / "nats" / "context"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "prod.json").write_text(json.dumps({**_EMPTY, **values}))
        return {**_ENOUGH, "XDG_CONFIG_HOME": str(tmp_path), "NATS_CONTEXT": "prod"}

    return save


def test_connection_settings_are_read_from_a_nats_cli_context(save, tmp_path):
    """The context's file is reported as the source of those settings."""
    environ = save(
        url="tls://h:4222,tls://i",
        creds="~/mnc.creds",
        ca="file:///ca.pem",
        cert="/c.pem",
        key="/k.pem",
        inbox_prefix="_INBOX_mnc",
        jetstream_domain="hub",
        tls_first=True,
        color_scheme="dark",
    )
    settings = load_settings({**environ, "HOME": "/root"})
    assert settings.nats_servers == ("tls://h:4222", "tls://i")
    assert settings.nats_creds_file.endswith("/mnc.creds")
    assert "~" not in settings.nats_creds_file
    assert settings.nats_tls_ca_file == "/ca.pem"
    assert (settings.nats_tls_cert_file, settings.nats_tls_key_file) == ("/c.pem", "/k.pem")
    assert settings.nats_inbox_prefix == "_INBOX_mnc"
    assert settings.js_api_prefix == "$JS.hub.API"
    assert settings.nats_tls_handshake_first
    shown = {it.name: it for it in settings_in_force(environ)}
    assert shown["NATS_JS_DOMAIN"].source == "NATS context"
    assert shown["NATS_JS_DOMAIN"].path == str(tmp_path / "nats" / "context" / "prod.json")
    assert shown["NATS_STREAM_NAME"].source == "default"


def test_commands_that_only_need_nats_also_use_the_nats_cli_context(save):
    """Commands such as `mnc tail` also take the server URL from a context saved by the `nats` CLI.

    These commands load only a subset of the settings, so they are tested separately.
    """
    environ = save(url="nats://h")
    assert nats_settings(environ).nats_servers == ("nats://h",)


def test_explicit_settings_take_precedence_over_the_nats_cli_context(save):
    """Explicit credentials replace all credentials of the context, including those in its URL."""
    environ = save(url="nats://u:p@h", jetstream_api_prefix="JS.store.API")
    settings = load_settings({**environ, "NATS_CREDS_FILE": "/own.creds", "NATS_JS_DOMAIN": "hub"})
    assert settings.nats_servers == ("nats://h",)
    assert settings.nats_login == "NATS_CREDS_FILE"
    assert settings.js_api_prefix == "$JS.hub.API"
    environ = save(url="nats://h", **_LOGIN)
    assert load_settings(environ).nats_login == "NATS_USER"
    settings = load_settings({**environ, "NATS_SERVER_URL": "nats://own"})
    assert settings.nats_servers == ("nats://own",)
    assert settings.nats_login == "NATS_USER"
    settings = load_settings({**environ, "NATS_SERVER_URL": "nats://v:q@own"})
    assert settings.nats_login is None


def test_the_nkey_seed_file_of_a_nats_cli_context_is_reread(save, tmp_path):
    """Rereading the file lets users rotate the seed without a restart."""
    (tmp_path / "user.nk").write_text(f"{_SEED}\n")
    environ = save(nkey=str(tmp_path / "user.nk"))
    settings = load_settings(environ)
    assert settings.nats_nkey_seed.get_secret_value() == _SEED
    (tmp_path / "user.nk").write_text("renewed")
    assert settings.secret_now("nats_nkey_seed") == "renewed"


@pytest.mark.parametrize(
    "values",
    [
        {"socks_proxy": "socks5://h"},
        {"nsc": "nsc://o/a/u"},
        {"creds": "op://vault/item"},
        {"user": "u", "password": "env://PASSWORD"},
        {"user_jwt": "ey"},
        {"windows_ca_certs_match": ["x"]},
    ],
)
def test_an_unsupported_option_in_a_nats_cli_context_is_rejected_by_name(save, values):
    """If mnc ignored the option, it would connect differently from the CLI, or fail obscurely."""
    *_, key = values
    with pytest.raises(ConfigError, match=f"NATS_CONTEXT.*{key!r}") as caught:
        load_settings(save(**values))
    assert values[key] not in str(caught.value) if isinstance(values[key], str) else True


@pytest.mark.parametrize(
    ("name", "problem"),
    [("dev", "found: prod"), ("a" * 300, "no context"), ("../prod", "a slash"), ("broken", "JSON")],
)
def test_a_missing_or_invalid_nats_cli_context_gets_a_clear_error(save, tmp_path, name, problem):
    """If the context doesn't exist, the error lists the available contexts."""
    environ = save()
    if name == "broken":
        (tmp_path / "nats" / "context" / "broken.json").write_text("{")
    with pytest.raises(ConfigError, match=problem):
        load_settings({**environ, "NATS_CONTEXT": name})
