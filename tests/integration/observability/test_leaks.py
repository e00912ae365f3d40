"""Errors leak no document data, and hostile collection names are escaped.

`tests/support/leaks.py` searches all output of connectors and commands for a canary value. These
tests provoke the errors that involve an event, a subject or a name, and search the stream for
hidden values.
"""

import re
import subprocess

import pytest
from tests.support.deployment import TOKENS
from tests.support.jetstream import publish_message, read_messages
from tests.support.leaks import CANARY, encodings
from tests.support.waiting import wait_until

_PASSWORD = "a-unique-password"  # noqa: S105 - of a server that lives for one test
_SECRETS = {
    "NATS_USER": "mnc",
    "NATS_PASSWORD": _PASSWORD,
    "MONGO_MASK_KEY": "a-unique-key-for-masks",
    "HTTP_ADMIN_TOKEN": "a-unique-token-for-admins",
}
_PATHS = ("/", "/health", "/readyz", "/status", "/metrics", "/page.json")
_DOCUMENT = {"_id": f"id-{CANARY}", "tenant": f"tenant-{CANARY}"}
_NAME = "it's; touch oops \x1b]0;title\x07\x9b2J"


def _ask_everything(connector):
    for path in _PATHS:
        connector.get(path)


@pytest.mark.parametrize(
    ("template", "denied"),
    [
        ("{stream}.{collection}.{id}", "users.*"),
        ("{stream}.{field:tenant}.{id}.{collection}", "*.*.>"),
    ],
)
def test_a_denied_publish_is_reported_without_document_values(
    deploy, start_own_nats, template, denied
):
    """The reported subject has wildcards in place of the document's id and field values."""
    deny = '["*.users.*", "*.*.*.users"]'
    user = f'{{user: mnc, password: "{_PASSWORD}", permissions: {{publish: {{deny: {deny}}}}}}}'
    deployment = deploy(
        nats_server=start_own_nats(extra_config=f"authorization {{users: [{user}]}}"),
        collections=["users"],
        make_stream=False,
        MONGO_WATCH_OPERATIONS="insert",
        NATS_SUBJECT=template,
        NATS_ACK_TIMEOUT_S="1",
        LOG_LEVEL="debug",
        **_SECRETS,
    )
    connector = deployment.start()
    wait_until(lambda: deployment.checkpoint_document("users"), what="the first position")
    deployment.db.users.insert_one(_DOCUMENT)
    connector.wait_not_ready(f"NATS denies publishing to {deployment.stream}.{denied}")
    _ask_everything(connector)
    assert deployment.run("check").returncode == 1
    connector.kill()


def test_the_web_ui_leaks_no_document_values_after_the_subject_template_changes(deploy):
    """The web UI takes an event's collection and operation from its subject, and hides the rest.

    An event published under an earlier NATS_SUBJECT may have a document id or a field value at
    those places in the subject. The web UI must not display such a value by mistake.
    """
    deployment = deploy(collections=["users"], make_stream=False, MONGO_WATCH_OPERATIONS="insert")
    for number, template in enumerate(
        ["{stream}.{field:tenant}.{id}.{collection}", "{stream}.{collection}.{id}.{operation}"]
    ):
        connector = deployment.start_ready(NATS_SUBJECT=template)
        deployment.db.users.insert_one(_DOCUMENT | {"_id": f"{CANARY}-{number}"})
        wait_until(lambda it=connector: it.counted("events_published") == 1, what="the event")
        assert connector.terminate() == 0
    connector = deployment.start_ready()

    def shown():
        events = connector.get("/page.json").json()["events"]["latest"]
        return [(event["collection"], event["operation"]) for event in events]

    wait_until(lambda: len(shown()) == 2, what="both events")
    assert shown() == [(f"{deployment.database}.users", "insert"), ("-", "-")]


def test_errors_about_unusable_events_contain_no_document_values(deploy):
    """The cases are an oversized event, a dead letter, and a malformed message in the stream."""
    deployment = deploy(
        collections=["users"],
        make_stream=False,
        NATS_SUBJECT="{stream}.{id}.{collection}",
        LOG_LEVEL="debug",
    )
    connector = deployment.start_ready(NATS_OVERSIZE="stop")
    deployment.db.users.insert_one(_DOCUMENT | {"large": CANARY * 200_000})
    connector.wait_not_ready("max_payload")
    _ask_everything(connector)
    connector.kill()

    connector = deployment.start(NATS_OVERSIZE="deadletter")
    wait_until(lambda: deployment.run("dead-letters").stdout, what="the dead letter")
    _ask_everything(connector)
    connector.kill()

    damaged = {"ce-type": "mongodb.insert", "ce-id": CANARY}
    subject = f"{deployment.stream}.{CANARY}.users"
    publish_message(deployment.nats_url, subject, CANARY.encode(), damaged)
    connector = deployment.start()
    connector.wait_not_ready("is not a change event")
    _ask_everything(connector)
    connector.kill()


def test_a_hostile_collection_name_is_escaped_for_terminals_and_shells(deploy, tmp_path):
    """The name has escape sequences and shell syntax, yet a suggested command is safe to paste."""
    deployment = deploy(collections=[_NAME], MONGO_WATCH_COLLECTIONS="it*")
    deployment.db[_NAME].insert_one(_DOCUMENT | {"note": _NAME})
    connector = deployment.start_ready(MONGO_SNAPSHOT="initial")
    port = connector.wait_for_log("service.started")[0]["http_port"]
    connector.wait_for_log("snapshot.completed")
    for command in (
        ["check"],
        ["check", "--json"],
        ["preview"],
        ["preview", "--json"],
        ["tail", "--from", "start", "--count", "1"],
        ["tail", "--from", "start", "--count", "1", "--json"],
        ["status", "--url", f"http://127.0.0.1:{port}"],
        ["snapshot", "--status", _NAME],
        ["pause", _NAME],
    ):
        done = deployment.run(*command)
        assert (done.returncode, "touch oops" in done.stdout) == (0, True), done
    (suggested,) = re.findall("`(mnc resume [^`]+)`", deployment.run("verify").stdout)
    script = f"mnc() {{ printf '%s|' \"$@\"; }}; {suggested}"
    pasted = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, check=True)
    assert pasted.stdout.decode() == f"resume|{deployment.database}.{_NAME}|"
    connector.kill()

    connector = deployment.start(LOG_FORMAT="console", LOG_LEVEL="debug")
    wait_until(lambda: "touch oops" in connector.said(), what="the name in the log")
    connector.kill()


def test_resume_tokens_leak_no_excluded_value_from_an_index_or_validator_definition(deploy):
    """The resume token of an index or validator change can embed values from its definition.

    Here the definitions contain a value of `ssn`, which MONGO_EXCLUDE_FIELDS hides. No message or
    checkpoint may contain that value, and restarts must still cause no duplicates.
    """
    operations = ["createIndexes", "modify", "dropIndexes", "insert"]
    deployment = deploy(
        MONGO_EXCLUDE_FIELDS="ssn",
        MONGO_WATCH_OPERATIONS=",".join(operations),
        NATS_CLOUDEVENTS="true",
    )
    users = deployment.db.create_collection("users")
    stored = []

    def published():
        messages = read_messages(deployment.nats_url, deployment.stream)
        stored.extend([*messages, *deployment.db[TOKENS].find()])
        subjects = [it.subject.split(".") for it in messages]
        return [it[2] for it in subjects if it[:2] == [deployment.stream, "users"]]

    changes = [
        lambda: users.create_index("city", partialFilterExpression={"ssn": CANARY}),
        lambda: deployment.db.command("collMod", "users", validator={"ssn": {"$ne": CANARY}}),
        lambda: users.drop_index("city_1"),
        lambda: users.insert_one({"_id": 1}),
    ]
    for count, change in enumerate(changes, 1):
        connector = deployment.start_ready()
        change()
        wait_until(lambda count=count: len(published()) >= count, what="the event")
        assert connector.terminate() == 0
    assert published() == operations
    assert [form for form in encodings(CANARY) if form in repr(stored)] == []


def test_an_unqueryable_excluded_field_does_not_suppress_warnings_about_other_fields(deploy):
    """To catch typos, `mnc check` and `mnc preview` query for each field in MONGO_EXCLUDE_FIELDS.

    MongoDB rejects the query for `cards.$number`. The commands must still warn that no document has
    `snn`, a typo for `ssn`.
    """
    deployment = deploy(MONGO_EXCLUDE_FIELDS="cards.$number,cards.$[].number,snn")
    deployment.db.users.insert_one({"_id": 1, "cards": [{"number": CANARY}], "ssn": 1})
    for command in ("check", "preview"):
        done = deployment.run(command)
        said = done.stdout + done.stderr
        assert re.findall(r"the field (\S+), so hiding it", said) == ["cards.$number", "snn"]
        assert CANARY not in said
