"""`mnc up` takes from a team's file what is published, and nothing about production servers."""

import pytest

from mnc.commands.cli.up_settings import UpSettings
from mnc.errors import ConfigError

_FILE = """
mongo_uri = "mongodb://app:${PASSWORD}@db.invalid/shop"
nats_server_url = "tls://nats.invalid"
nats_creds_file = "/run/secrets/missing"
nats_stream_name = "shop"
nats_stream_replicas = 3
mongo_watch_collections = ["orders", "tenant_*.users"]

[[collections]]
match = "orders"
nats_stream_name = "orders"
nats_stream_replicas = 5
"""


@pytest.fixture
def chosen(tmp_path):
    (file := tmp_path / "mnc.toml").write_text(_FILE)
    return lambda database=None, collections=(): UpSettings(
        file=file, database=database, collections=collections, defaults={}
    )


def test_the_files_names_apply_but_not_its_servers(chosen):
    settings = chosen().load("mongodb://127.0.0.1:1/shop", "nats://127.0.0.1:2")
    assert (settings.mongo_database, settings.streams) == ("shop", ("shop", "orders"))
    assert settings.mongo_watch_collections == ("orders", "tenant_*.users")
    assert settings.mongo_uri_now() == "mongodb://127.0.0.1:1/shop"
    assert settings.nats_server_url.get_secret_value() == "nats://127.0.0.1:2"
    assert {it.nats_stream_replicas for it in settings.for_sections} == {None}
    assert "nats_creds_file" in chosen().ignored


def test_options_take_precedence_over_the_file(chosen):
    assert chosen("test", ["carts"]).load().mongo_watch_collections == ("test.carts",)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (_FILE, []),
        ("", ["--database"]),
        ('mongo_uri = "${UNSET}"', ["--database"]),
        ('mongo_uri = "mongodb://db.invalid/${UNSET}"', ["--database"]),
        ('mongo_uri = "${UNSET}"\nmongo_database = "shop"', []),
    ],
)
def test_the_variables_for_production_servers_need_not_be_set(tmp_path, text, expected):
    (file := tmp_path / "mnc.toml").write_text(text)
    chosen = UpSettings(file=file, database=None, collections=(), defaults={})
    chosen.load()
    for warning, ending in zip(chosen.warnings, expected, strict=True):
        assert warning.endswith(ending)


@pytest.mark.parametrize("key", ["mongo_database", "mongo_mask_key", "mongo_exclude_fields"])
def test_an_unset_variable_is_the_reason_why_a_setting_that_matters_is_invalid(tmp_path, key):
    """The field's own rule would advise removing the $, which would publish the secret field."""
    (file := tmp_path / "mnc.toml").write_text(f'{key} = "${{UNSET}}"')
    with pytest.raises(ConfigError, match=r"UNSET.* not"):
        UpSettings(file=file, database=None, collections=(), defaults={}).load()
