"""Sections of a TOML file set different settings for some collections, and all have to agree."""

import pytest

from mnc.cli.command_settings import nats_settings
from mnc.config import load_settings, settings_in_force
from mnc.config.collection import split_mask
from mnc.errors import ConfigError
from mnc.model import Namespace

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
[{"$match": {"fullDocument.status": "paid"}}]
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


def test_a_section_matches_collections_of_any_database(toml):
    """The syntax is that of MONGO_WATCH_COLLECTIONS."""
    section = '[[collections]]\nmatch = ["crm.*", "shop.orders", "a"]\nnats_oversize = "stop"'
    settings = load_settings(toml(section))
    keys = ("a", "orders", "crm.a", "crm.a.b", "users", "shop.a.b", "hr.a")
    namespaces = [settings.namespace_of(key) for key in keys]
    matched = [it for it in namespaces if settings.for_collection(it).nats_oversize == "stop"]
    assert matched == namespaces[:4]


def test_the_first_section_that_matches_counts(toml):
    """A collection inherits what this section doesn't set, but nothing from other sections."""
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
            "mongo_pipeline": '[{"$match":{"fullDocument.status":"paid"}}]',
            "publish_on_poison": "stop",
        }
    )
    assert set(settings.for_sections) == {plain, first, second}


def test_a_section_may_have_a_stream_of_its_own(toml):
    """Other collections use NATS_STREAM_NAME."""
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
    # What looks for collections has no collection's name.
    assert found == {"payments": "cs", "users": "rest", "crm.users": "rest", "hr.a": "cs", "": "cs"}


def test_a_section_may_name_the_default(toml):
    """Then it inherits nothing there, and `mnc serve` notices if that changes."""
    text = 'nats_oversize = "stop"\n[[collections]]\nmatch = "users"\n'
    inherits = load_settings(toml(text))
    names = load_settings(toml(text + 'nats_oversize = "objectstore"'))
    assert inherits.for_collection(Namespace("shop", "users")).nats_oversize == "stop"
    assert names.for_collection(Namespace("shop", "users")).nats_oversize == "objectstore"
    assert inherits.collections != names.collections


def test_variables_do_not_override_sections(toml):
    """They only override the file's settings for all collections."""
    environ = toml(_SECTIONS) | {"MONGO_WATCH_OPERATIONS": "replace", "COLLECTIONS": "x"}
    settings = load_settings(environ)
    assert settings.for_collection(Namespace("shop", "users")).operations == {"replace"}
    assert settings.for_collection(Namespace("shop", "orders_1")).operations == {"insert", "delete"}


def test_sections_are_among_the_settings_in_force(toml):
    """They have their number, their key and the file."""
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
        "collections[1].mongo_pipeline": '[{"$match":{"fullDocument.status":"paid"}}]',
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
            "found 'insert,insert' in {path}: it lists",
        ),
        ('nats_oversise = "stop"', "", "in '{path}', 'nats_oversise' is not a setting (did"),
        ("http_port = 1", "", "in '{path}', 'http_port' can't be set in a section"),
        ('nats_stream_name = "a.b"', "", "found 'a.b' in {path}: it is empty or contains"),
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
        # Inherited paths count, too.
        ('mongo_mask_fields = "ssn.last:redact"', "", "'ssn.last' is covered by 'ssn' already"),
        ('mongo_exclude_fields = "email"', "", "'email' is covered by 'email' already"),
        (
            'mongo_exclude_fields = "a"\nmongo_mask_fields = "a.b:redact"',
            "mongo_mask_fields",
            "found 'a.b:redact' in {path}: 'a.b' is covered by 'a' already",
        ),
    ],
)
def test_a_wrong_section_is_explained(toml, section, key, problem):
    """The error has the section, its key, the file, the found value, and what is allowed."""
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
def test_a_section_has_to_match_something(toml, text, problem):
    """Otherwise it would have no effect."""
    with pytest.raises(ConfigError) as caught:
        load_settings(toml(text))
    assert str(caught.value).startswith(f"[[collections]]{problem}")


@pytest.mark.parametrize(
    ("setting", "value", "problem"),
    [
        ("NATS_PAYLOAD", "event", "set NATS_PAYLOAD=document"),
        ("MONGO_SNAPSHOT", "initial", "set MONGO_SNAPSHOT=when_needed"),
        ("NATS_SUBJECT", "{stream}.{collection}.{operation}.all", "needs {operation} and {id}"),
        ("NATS_KV_BUCKET", "users", "it lacks {collection}"),
    ],
)
def test_a_bucket_needs_all_documents(setting, value, problem):
    """Otherwise it would differ from its collection without an error."""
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


def test_paths_and_masks_are_read():
    """Masks have their kind after the path."""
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
def test_a_useless_or_ambiguous_path_is_refused(variables, problem):
    """Otherwise secrets might be published."""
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
def test_a_value_in_subjects_is_always_there_and_never_hidden(settings, problem):
    """Otherwise consumers would miss changes, or everybody would see a hidden value."""
    assert load_settings(_BY_TENANT).nats_subject == _BY_TENANT["NATS_SUBJECT"]
    with pytest.raises(ConfigError, match=problem) as caught:
        load_settings(_BY_TENANT | settings)
    assert caught.value.setting == "NATS_SUBJECT"


def test_commands_for_nats_know_what_subjects_depend_on():
    """`mnc tail` would refuse the template, or look for the collections of another database."""
    assert nats_settings(_BY_TENANT).mongo_database == "test"
    without_uri = {name: it for name, it in _BY_TENANT.items() if name != "MONGO_URI"}
    assert nats_settings(without_uri).nats_subject == _BY_TENANT["NATS_SUBJECT"]


def test_a_collection_is_found_in_any_database_if_its_own_is_unknown():
    """`mnc tail --collection users` needs no MONGO_URI."""
    environ = {"NATS_SUBJECT": "{stream}.{database}.{collection}.{operation}.{id}"}
    subjects = nats_settings(environ).subjects_of("cs")
    assert subjects.of("users")[0] == "cs.*.users.*.*"
    assert subjects.of("shop.users")[0] == "cs.shop.users.*.*"
    read = subjects.read("cs.shop.users.insert.1")
    assert read.collection == "shop.users"


def test_all_subjects_of_a_stream_have_the_collection_at_the_same_place(tmp_path):
    """Otherwise an event of one collection could look like one of another."""
    path = tmp_path / "mnc.toml"
    section = '[[collections]]\nmatch = "orders"\nnats_subject = "{stream}.{collection}.{id}"\n'
    path.write_text(section)
    with pytest.raises(ConfigError, match="at the same position in all subjects of stream cs"):
        load_settings(_BY_TENANT | {"MNC_CONFIG": str(path)})
    path.write_text(f'{section}nats_stream_name = "orders"')
    settings = load_settings(_BY_TENANT | {"MNC_CONFIG": str(path)})
    assert settings.subjects_of("orders").stored[0] == "orders.*.*"


def test_commands_can_name_the_stream_of_a_section(tmp_path):
    """Its collections may have subjects that no others of the stream could have."""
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
