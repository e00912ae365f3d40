"""`[[collections]]` sections override settings per collection, and conflicts are rejected."""

import pytest
from tests.stage.single_instance import watching

from mnc.commands.cli.command_settings import nats_settings
from mnc.config import load_settings, settings_in_force
from mnc.config.collection import split_mask
from mnc.errors import ConfigError
from mnc.model import Namespace
from mnc.position.snapshots import Cause

_ENOUGH = {
    "MONGO_URI": "mongodb://127.0.0.1:27017/shop",
    "MONGO_WATCH_COLLECTIONS": "users,orders_*",
}
_SECTIONS = """
mongo_watch_operations = ["insert", "update"]
mongo_full_document = "off"
mongo_exclude_fields = ["ssn"]
mongo_mask_fields = ["email:redact"]
mongo_pipeline = '[{"$unset": "fullDocument.a"}]'

[[collections]]
match = ["orders_*", "!orders_old"]
mongo_watch_operations = "insert,delete"
nats_oversize = "DeadLetter"
nats_subject = "{stream}.{collection}.{operation}.all"
mongo_exclude_fields = ["email", "card.number"]
mongo_mask_fields = []
mongo_pipeline = "[]"

[[collections]]
match = "orders_1, orders_old"
mongo_full_document = "whenAvailable"
mongo_full_document_before_change = "required"
publish_on_poison = "stop"
mongo_mask_fields = "phone:redact"
mongo_pipeline = '''
[{"$match": {"fullDocumentBeforeChange.status": "paid"}}]
'''
"""


@pytest.fixture
def toml(tmp_path):
    """Return a function that makes a TOML file and returns an environment that names it."""

    def make(text):
        path = tmp_path / "mnc.toml"
        path.write_text(text)
        return {**_ENOUGH, "MNC_CONFIG": str(path)}

    return make


def test_a_config_section_can_match_collections_of_any_database(toml):
    """The section's `match` key has the same syntax as MONGO_WATCH_COLLECTIONS."""
    section = '[[collections]]\nmatch = ["crm.*", "shop.orders", "a"]\nnats_oversize = "stop"'
    settings = load_settings(toml(section))
    keys = ("a", "orders", "crm.a", "crm.a.b", "users", "shop.a.b", "hr.a")
    namespaces = [settings.namespace_of(key) for key in keys]
    matched = [it for it in namespaces if settings.for_collection(it).nats_oversize == "stop"]
    assert matched == namespaces[:4]


def test_only_the_first_matching_config_section_applies_to_a_collection(toml):
    """Settings that the section omits come from the top level, never from other sections."""
    settings = load_settings(toml(_SECTIONS))
    plain = settings.for_collection(Namespace("shop", "users"))
    assert (plain.operations, plain.mongo_full_document) == ({"insert", "update"}, "off")
    assert plain.hidden_fields == ("ssn", "email")
    assert plain.mongo_pipeline == '[{"$unset":"fullDocument.a"}]'
    first = settings.for_collection(Namespace("shop", "orders_1"))
    assert first == plain.model_copy(
        update={
            "mongo_watch_operations": ("insert", "delete"),
            "nats_oversize": "deadletter",
            "mongo_exclude_fields": ("email", "card.number"),
            "mongo_mask_fields": (),
            "mongo_pipeline": "[]",
            "nats_subject": "{stream}.{collection}.{operation}.all",
        }
    )
    second = settings.for_collection(Namespace("shop", "orders_old"))
    assert second == plain.model_copy(
        update={
            "mongo_full_document": "whenAvailable",
            "mongo_full_document_before_change": "required",
            "mongo_mask_fields": ("phone:redact",),
            "mongo_pipeline": '[{"$match":{"fullDocumentBeforeChange.status":"paid"}}]',
            "publish_on_poison": "stop",
        }
    )
    assert set(settings.for_sections) == {plain, first, second}


def test_a_config_section_can_route_its_collections_to_another_stream(toml):
    """Collections that match no section use NATS_STREAM_NAME."""
    sections = (
        '[[collections]]\nmatch = "payments"\nnats_stream_name = "cs"\n'
        '[[collections]]\nmatch = ["*", "crm.*"]\nnats_stream_name = "rest"\n'
    )
    settings = load_settings(toml(sections) | {"MONGO_WATCH_COLLECTIONS": "*,crm.*,hr.a"})
    assert settings.streams == ("cs", "rest")
    found = {
        name: settings.stream_of(Namespace.of(name, home="shop"))
        for name in ("payments", "users", "crm.users", "hr.a", "")
    }
    # Discovery uses the empty collection name.
    assert found == {"payments": "cs", "users": "rest", "crm.users": "rest", "hr.a": "cs", "": "cs"}


def test_a_config_section_can_override_a_top_level_setting_with_the_default_value(toml):
    """A `[[collections]]` section that sets a key to its default ignores the top-level value.

    The section also compares unequal to one that omits the key, so `mnc serve` can notice that edit
    to the file.
    """
    text = 'nats_oversize = "stop"\n[[collections]]\nmatch = "users"\n'
    inherits = load_settings(toml(text))
    names = load_settings(toml(text + 'nats_oversize = "objectstore"'))
    assert inherits.for_collection(Namespace("shop", "users")).nats_oversize == "stop"
    assert names.for_collection(Namespace("shop", "users")).nats_oversize == "objectstore"
    assert inherits.collections != names.collections


def test_environment_variables_do_not_override_per_collection_sections(toml):
    """Environment variables override only the top-level settings of the TOML file."""
    environ = toml(_SECTIONS) | {"MONGO_WATCH_OPERATIONS": "replace", "COLLECTIONS": "x"}
    settings = load_settings(environ)
    assert settings.for_collection(Namespace("shop", "users")).operations == {"replace"}
    assert settings.for_collection(Namespace("shop", "orders_1")).operations == {"insert", "delete"}


def test_the_effective_settings_include_per_collection_sections(toml):
    """Each value is listed under a name such as `collections[0].match`, with its source."""
    found = {each.name: each for each in settings_in_force(toml(_SECTIONS))}
    shown = {name: each.value for name, each in found.items() if name.startswith("collections[")}
    assert shown == {
        "collections[0].match": "orders_*,!orders_old",
        "collections[0].mongo_watch_operations": "insert,delete",
        "collections[0].mongo_exclude_fields": "email,card.number",
        "collections[0].mongo_mask_fields": None,
        "collections[0].mongo_pipeline": "[]",
        "collections[0].nats_oversize": "deadletter",
        "collections[0].nats_subject": "{stream}.{collection}.{operation}.all",
        "collections[1].match": "orders_1,orders_old",
        "collections[1].mongo_full_document": "whenAvailable",
        "collections[1].mongo_full_document_before_change": "required",
        "collections[1].mongo_mask_fields": "phone:redact",
        "collections[1].mongo_pipeline": '[{"$match":{"fullDocumentBeforeChange.status":"paid"}}]',
        "collections[1].publish_on_poison": "stop",
    }
    assert found["collections[0].match"].source == "TOML file"


@pytest.mark.parametrize(
    ("section", "key", "problem"),
    [
        ('mongo_watch_operations = ["upsert"]', "", "found ['upsert'] in {path}; allowed"),
        (
            'mongo_watch_operations = "insert,insert"',
            "",
            "found 'insert,insert' in {path}: the setting lists",
        ),
        ('nats_oversise = "stop"', "", "in '{path}', 'nats_oversise' is not a setting (did"),
        ("http_port = 1", "", "in '{path}', 'http_port' can't be set in a section"),
        ('nats_stream_name = "a.b"', "", "found 'a.b' in {path}: the stream name is empty"),
        ('nats_stream_name = "OBJ_cs"', "", "found 'OBJ_cs' in {path}: NATS reserves"),
        (
            'nats_payload = "document"\nmongo_full_document = "off"',
            "",
            "found 'document' in {path}: this payload format needs the full document",
        ),
        ('mongo_snapshot = "always"', "", "found 'always' in {path}; allowed: never; initial"),
        (
            'nats_kv_bucket = "{collection}"',
            "",
            "found '{{collection}}' in {path}: a key-value bucket",
        ),
        ("mongo_pipeline = '[5]'", "", "found '[5]' in {path}: stage 1 must be an object"),
        ('mongo_exclude_fields = "a..b"', "", "found 'a..b' in {path}: 'a..b' contains"),
        ('mongo_mask_fields = ["a:hash"]', "", "found ['a:hash'] in {path}: hashing needs"),
        # Inherited paths are checked for overlaps too.
        ('mongo_mask_fields = "ssn.last:redact"', "", "'ssn.last' is covered by 'ssn' already"),
        ('mongo_exclude_fields = "email"', "", "'email' is covered by 'email' already"),
        (
            'mongo_exclude_fields = "a"\nmongo_mask_fields = "a.b:redact"',
            "mongo_mask_fields",
            "found 'a.b:redact' in {path}: 'a.b' is covered by 'a' already",
        ),
    ],
)
def test_an_invalid_setting_in_a_config_section_gets_a_clear_error(toml, section, key, problem):
    """The error names the section and the key, and describes what is wrong with the value."""
    environ = toml(
        'mongo_exclude_fields = "ssn"\nmongo_mask_fields = "email:redact"\n'
        f'[[collections]]\nmatch = "b"\n[[collections]]\nmatch = "a*"\n{section}\n'
    )
    with pytest.raises(ConfigError) as caught:
        load_settings(environ)
    key = key or section.partition(" ")[0]
    assert str(caught.value).startswith(f"[[collections]] 2 ('a*'), {key}: ")
    assert problem.format(path=environ["MNC_CONFIG"]) in str(caught.value)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            '[[collections]]\nnats_oversize = "stop"',
            " 1 (None), match: is not set; allowed: comma-separated names",
        ),
        ("[[collections]]\nmatch = []", " 1 ([]), match: found [] in "),
        ('[[collections]]\nmatch = "!a"', " 1 ('!a'), match: found '!a' in "),
        ('[[collections]]\nmatch = "a,!shop.a"', " 1 ('a,!shop.a'), match: found 'a,!shop.a' in "),
        ('[[collections]]\nmatch = "a$b"', " 1 ('a$b'), match: found 'a$b' in "),
        ("collections = 5", ": found 5 in "),
        ('collections = ["a"]', ": found ['a'] in "),
        ("[collections]", ": found {} in "),
    ],
)
def test_a_config_section_without_a_valid_match_key_is_rejected(toml, text, problem):
    """A section that can't match any collection would have no effect."""
    with pytest.raises(ConfigError) as caught:
        load_settings(toml(text))
    assert str(caught.value).startswith(f"[[collections]]{problem}")


@pytest.mark.parametrize(
    ("setting", "value", "problem"),
    [
        ("NATS_PAYLOAD", "event", "set NATS_PAYLOAD=document"),
        ("MONGO_SNAPSHOT", "initial", "set MONGO_SNAPSHOT=when_needed"),
        ("NATS_SUBJECT", "{stream}.{collection}.{operation}.all", "needs {operation} and {id}"),
        ("NATS_KV_BUCKET", "users", "must contain {collection}"),
    ],
)
def test_settings_that_are_incompatible_with_a_key_value_bucket_are_rejected(
    setting, value, problem
):
    """NATS_KV_BUCKET mirrors each collection's current documents into a NATS key-value bucket.

    The mirror is only correct with certain other settings, such as NATS_PAYLOAD=document, so any
    other value is a configuration error.
    """
    environ = {
        "MONGO_URI": "mongodb://127.0.0.1/test",
        "MONGO_WATCH_COLLECTIONS": "users",
        "NATS_KV_BUCKET": "{collection}",
        "NATS_PAYLOAD": "document",
        "MONGO_SNAPSHOT": "when_needed",
    }
    own = load_settings(environ).for_collection(Namespace("test", "users"))
    assert {"insert", "drop", "rename", "snapshotEnd"} <= own.operations
    with pytest.raises(ConfigError, match=problem):
        load_settings(environ | {setting: value})


_KEY = "0123456789abcdef"


def test_excluded_and_masked_fields_are_parsed():
    """A mask is written as `path:hash` or `path:redact`. The mask key never appears in `repr`."""
    settings = load_settings(
        {
            **_ENOUGH,
            "MONGO_EXCLUDE_FIELDS": "ssn, address.street",
            "MONGO_MASK_FIELDS": "email:hash,address.city:redact,friend.$id:hash",
            "MONGO_MASK_KEY": _KEY,
        }
    )
    assert settings.mongo_exclude_fields == ("ssn", "address.street")
    masks = [split_mask(entry) for entry in settings.mongo_mask_fields]
    assert masks == [("email", "hash"), ("address.city", "redact"), ("friend.$id", "hash")]
    assert _KEY not in repr(settings)


@pytest.mark.parametrize(
    ("variables", "problem"),
    [
        ({"MONGO_EXCLUDE_FIELDS": "a..b"}, "'a..b' contains an empty name"),
        ({"MONGO_EXCLUDE_FIELDS": "$a.b"}, "begins with $"),
        ({"MONGO_EXCLUDE_FIELDS": "_id"}, "_id can't be hidden"),
        ({"MONGO_EXCLUDE_FIELDS": "_id.tenant"}, "_id can't be hidden"),
        ({"MONGO_EXCLUDE_FIELDS": "a,a"}, "'a' is covered by 'a' already"),
        ({"MONGO_EXCLUDE_FIELDS": "a.b,c,a"}, "'a.b' is covered by 'a' already"),
        ({"MONGO_MASK_FIELDS": "a"}, "'a' doesn't end with :hash or :redact"),
        ({"MONGO_MASK_FIELDS": "a:sha256"}, "'a:sha256' doesn't end with :hash or :redact"),
        ({"MONGO_MASK_FIELDS": "_id:redact"}, "_id can't be hidden"),
        ({"MONGO_MASK_FIELDS": "a:redact,a:redact"}, "covered"),
        ({"MONGO_MASK_FIELDS": "a.b:redact", "MONGO_EXCLUDE_FIELDS": "a"}, "'a.b' is covered"),
        ({"MONGO_MASK_FIELDS": "a:hash"}, "hashing needs MONGO_MASK_KEY"),
        ({"MONGO_MASK_KEY": "guessable"}, "the value in the environment is invalid; allowed: 16"),
    ],
)
def test_invalid_or_overlapping_field_exclusions_and_masks_are_rejected(variables, problem):
    """Ignoring such a mistake could publish a field that the user meant to hide."""
    with pytest.raises(ConfigError) as caught:
        load_settings(_ENOUGH | variables)
    assert problem in str(caught.value)
    assert str(caught.value).startswith(tuple(variables))


_BY_TENANT = {
    "MONGO_URI": "mongodb://127.0.0.1/test",
    "MONGO_WATCH_COLLECTIONS": "users,orders",
    "NATS_SUBJECT": "{stream}.{field:tenant.name}.{collection}.{operation}.{id}",
    "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "required",
}


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (
            {"MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "off"},
            "also for deletes: set MONGO_FULL_DOCUMENT_BEFORE_CHANGE=whenAvailable",
        ),
        (
            {
                "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "off",
                "MONGO_WATCH_OPERATIONS": "insert,update",
                "MONGO_FULL_DOCUMENT": "off",
            },
            "set MONGO_FULL_DOCUMENT=updateLookup or required",
        ),
        ({"MONGO_EXCLUDE_FIELDS": "tenant"}, "subjects would show tenant.name"),
        ({"MONGO_MASK_FIELDS": "tenant.name:redact"}, "subjects would show tenant.name"),
    ],
)
def test_a_document_field_used_in_subjects_must_be_in_every_event_and_not_hidden(settings, problem):
    """A document field in NATS_SUBJECT, such as `tenant.name`, restricts the other settings.

    Updates and deletes must carry the document, or consumers that filter by tenant would miss them.
    The field must not be excluded or masked, because the subject would reveal its value.
    """
    assert load_settings(_BY_TENANT).nats_subject == _BY_TENANT["NATS_SUBJECT"]
    with pytest.raises(ConfigError, match=problem) as caught:
        load_settings(_BY_TENANT | settings)
    assert caught.value.setting == "NATS_SUBJECT"


def test_commands_that_only_need_nats_load_the_settings_that_subjects_depend_on():
    """`mnc tail` doesn't connect to MongoDB, but needs some MongoDB settings to interpret subjects.

    The default database comes from MONGO_URI, and a NATS_SUBJECT that contains a document field is
    only valid together with the full-document settings.
    """
    assert nats_settings(_BY_TENANT).mongo_database == "test"
    without_uri = {name: it for name, it in _BY_TENANT.items() if name != "MONGO_URI"}
    assert nats_settings(without_uri).nats_subject == _BY_TENANT["NATS_SUBJECT"]


def test_subject_filters_match_any_database_if_mongo_uri_is_unset():
    """The wildcard lets `mnc tail --collection users` work without MONGO_URI."""
    environ = {"NATS_SUBJECT": "{stream}.{database}.{collection}.{operation}.{id}"}
    subjects = nats_settings(environ).subjects_of("cs")
    assert subjects.of("users")[0] == "cs.*.users.*.*"
    assert subjects.of("shop.users")[0] == "cs.shop.users.*.*"
    read = subjects.read("cs.shop.users.insert.1")
    assert read.collection == "shop.users"


def test_all_subject_templates_of_a_stream_need_the_collection_at_the_same_position(tmp_path):
    """Collections in one stream may have different NATS_SUBJECT templates, with one restriction.

    `{collection}` must be the same token of each template, for example always the second. Otherwise
    mnc couldn't determine from a subject which collection the event belongs to.
    """
    path = tmp_path / "mnc.toml"
    section = '[[collections]]\nmatch = "orders"\nnats_subject = "{stream}.{collection}.{id}"\n'
    path.write_text(section)
    with pytest.raises(ConfigError, match="at the same position in all subjects of stream cs"):
        load_settings(_BY_TENANT | {"MNC_CONFIG": str(path)})
    path.write_text(f'{section}nats_stream_name = "orders"')
    settings = load_settings(_BY_TENANT | {"MNC_CONFIG": str(path)})
    assert settings.subjects_of("orders").stored[0] == "orders.*.*"


def test_commands_can_read_a_stream_that_a_config_section_defines(tmp_path):
    """A `[[collections]]` section gives `payments` its own stream and its own subject template.

    If a command such as `mnc tail` is pointed at that stream with NATS_STREAM_NAME, it parses
    subjects with the section's template instead of the top-level one.
    """
    file = tmp_path / "mnc.toml"
    file.write_text(
        '[[collections]]\nmatch = "payments"\nnats_stream_name = "payments"\n'
        'nats_subject = "{stream}.{database}.{collection}.{operation}.{id}"\n'
    )
    environ = {
        "MONGO_URI": "mongodb://h/test",
        "MONGO_WATCH_COLLECTIONS": "users,payments",
        "NATS_SERVER_URL": "nats://h",
        "NATS_STREAM_NAME": "payments",
        "MNC_CONFIG": str(file),
    }
    settings = nats_settings(environ)
    found = settings.subjects_of(settings.nats_stream_name).read("payments.test.payments.insert.1")
    assert found.collection == "payments"


@pytest.mark.parametrize("history", ["stop", "snapshot"])
def test_an_outbox_inherits_no_automatic_snapshot(history):
    """A snapshot would send its messages again. Its own section can still ask for one."""

    def causes(**section):
        general = {"mongo_snapshot": "when_needed", "mongo_on_history_lost": history}
        settings = watching("a", collections=[{"match": "a", **section}], **general)
        own = settings.for_collection(settings.namespace_of("a"))
        return {cause for cause in Cause if own.begins_snapshot(cause)} - {Cause.REPLACEMENT}

    assert causes(mongo_watch_operations="insert") == set()
    assert causes(mongo_watch_operations="insert", mongo_snapshot="initial") == {Cause.FIRST_WATCH}
    assert Cause.LOSS in causes(mongo_watch_operations="insert,delete")


def test_a_tenants_subject_needs_both_images_for_the_changes_that_a_bucket_adds():
    """Those changes are in the stream too, where a lookup could give one to the wrong tenant."""
    with pytest.raises(ValueError, match="a message could reach the wrong tenant"):
        watching(
            "users",
            mongo_watch_operations="insert",
            nats_subject="{stream}.{collection}.{tenant:org}.{operation}.{id}",
            nats_kv_bucket="{collection}",
            nats_payload="document",
            mongo_snapshot="when_needed",
        )
