"""The parts of `mnc-postgres` that need no server."""

import subprocess
from urllib.parse import unquote

import pytest
from mnc_postgres.environment import read_secret
from mnc_postgres.errors import LoginError
from mnc_postgres.metrics import render_metrics
from mnc_postgres.options import parse
from mnc_postgres.plan import Progress
from mnc_postgres.selection import Selection
from mnc_postgres.status import TableStatus
from mnc_postgres.urls import parse_postgres_url
from prometheus_client.parser import text_string_to_metric_families
from tests.support.sinks import CLIENT_PATH, SINK

from mnc.model import ALL_DATABASES
from mnc.nats.markers.retired_markers import retirement_subjects


def test_the_version_option_prints_the_installed_version(tmp_path):
    (record := tmp_path / "mnc_client-7.0.1.dist-info").mkdir()
    (record / "METADATA").write_text("Name: mnc-client\nVersion: 7.0.1\n")
    env = {"PYTHONPATH": f"{tmp_path}:{CLIENT_PATH['PYTHONPATH']}"}
    printed = subprocess.check_output([*SINK, "--version"], env=env, text=True)
    assert printed == "mnc-postgres 7.0.1\n"


def test_a_secret_file_that_is_not_utf_8_is_rejected_with_the_remedy(tmp_path):
    (path := tmp_path / "url").write_text("postgresql://db\r\n", encoding="utf-16")
    with pytest.raises(LoginError, match="isn't UTF-8 text; save it with that encoding"):
        read_secret({"POSTGRES_URL_FILE": str(path)}, "POSTGRES_URL")


@pytest.mark.parametrize("host", ["", "localhost", "ann:secret@db.example.com:5432"])
def test_an_at_sign_in_a_database_name_must_be_percent_encoded(host):
    with pytest.raises(LoginError, match=r"database name, percent-encode .* %40"):
        parse_postgres_url(f"postgresql://{host}/shop@eu")
    assert parse_postgres_url(f"postgresql://{host}/shop%40eu")["dbname"] == "shop@eu"


@pytest.mark.parametrize(
    ("glob", "matching", "other"),
    [("log[1]*", "log[1]a", "log1a"), ("[!a]?", "[!a]\n", "bc"), ("User?", "Users", "users")],
)
def test_a_glob_is_case_sensitive_and_has_no_character_classes(glob, matching, other):
    selection = Selection.of([glob])
    assert (selection.adds(matching, "shop"), selection.adds(other, "shop")) == (True, False)


@pytest.mark.parametrize("database", ["shop", ALL_DATABASES])
def test_the_marker_of_dropped_collections_gets_no_table(database):
    """No snapshot could ever complete that table, so the sink would never be ready again."""
    _, _, token = retirement_subjects("cs", database)[0].partition(".")
    selection = Selection.of(["*", "*.*"])
    assert not selection.adds(unquote(token), "shop")
    assert selection.adds("billing.released", "shop")


@pytest.mark.parametrize(("position", "first"), [("", "INFO"), ("1@1@1", "ERROR")])
def test_only_a_new_table_gets_time_for_its_snapshot_to_begin(monkeypatch, caplog, position, first):
    monkeypatch.setattr("mnc_postgres.status._REMIND_S", 0)
    caplog.set_level("INFO")
    status, incomplete = TableStatus("users", "users"), Progress("2@1@1")
    status.note_batch([], Progress(position), incomplete)
    status.note_batch([], incomplete, incomplete)
    assert [it.levelname for it in caplog.records if "incomplete" in it.message] == [first, "ERROR"]


def test_a_standby_only_reports_its_state_and_a_writer_every_metric():
    writer, standby = TableStatus('a"\\\n', "a"), TableStatus("b", "b")
    writer.note_table(Progress(complete=None), set_aside=2)
    standby.stand_by()
    families = text_string_to_metric_families(render_metrics([writer, standby]).decode())
    samples = {
        (it.labels["collection"], it.name.removeprefix("mnc_postgres_")): it.value
        for family in families
        for it in family.samples
        if it.labels.get("state", "standby") == "standby"
    }
    assert samples.pop(("b", "table_state")) == 1
    assert samples.pop((writer.collection, "lag_seconds")) >= 0
    assert {name: str(float(value)) for (_, name), value in samples.items()} == {
        "table_state": "0.0",
        "source_lag_seconds": "nan",
        "views_lag_seconds": "nan",
        "table_complete": "1.0",
        "rows_set_aside": "2.0",
        "changes_applied_total": "0.0",
    }


def test_view_is_not_taken_for_an_abbreviation_of_view_schema(capsys):
    """The command would begin to replicate `orders`, with its views in a schema `users`."""
    with pytest.raises(SystemExit):
        parse(["--view", "users", "orders"], {})
    assert "unrecognized arguments: --view" in capsys.readouterr().err
