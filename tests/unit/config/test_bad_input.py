"""A mistake in the settings gets a clear error, which quotes no secret."""

import pytest

from mnc.config import find_setting_warnings, load_settings, setting_descriptions, settings_in_force
from mnc.errors import ConfigError
from mnc.model import Namespace

_ENOUGH = {"MONGO_URI": "mongodb://127.0.0.1:27017/shop", "MONGO_WATCH_COLLECTIONS": "users"}
_SECRETS = [row.field for row in setting_descriptions() if row.is_secret]
_VALUE = "correct.horse,battery"


@pytest.fixture
def problem(tmp_path):
    """Return a function that gives the error for a TOML file and further variables."""

    def load(toml="", **variables):
        path = tmp_path / "mnc.toml"
        path.write_text(toml)
        with pytest.raises(ConfigError) as caught:
            load_settings(_ENOUGH | {"MNC_CONFIG": str(path)} | variables)
        return str(caught.value)

    return load


@pytest.mark.parametrize("secret", _SECRETS)
@pytest.mark.parametrize(
    "toml",
    [
        '[collections]\nmatch = "users"\nSECRET',
        '[[collections]]\nmatch = "users"\nSECRET',
        '[[collections]]\nmatch = "users"\n[collections.nats_subject]\nSECRET',
        "[[collections]]\n[collections.match]\nSECRET",
        "[collections.users]\nSECRET",
        "collections = [[{SECRET}]]",
        "[http_port]\nSECRET",
        "[[mongo_exclude_fields]]\nSECRET",
        "[[mongo_pipeline]]\nSECRET",
        "[nats]\nSECRET",
        "nats_subject = '''{stream}.{collection}\nSECRET\n'''",
        "[[collections]]\nmatch = 'users'\nmongo_mask_fields = '''a:redact\nSECRET\n'''",
    ],
)
def test_an_error_does_not_reveal_a_secret_that_is_nested_in_another_setting(problem, toml, secret):
    """The error about an invalid setting doesn't quote a password that ended up inside its value.

    TOML puts every line below a table header into that table, so a password that a user appends to
    the file can become part of another setting. Quoting that setting would put the password in the
    log.
    """
    said = problem(toml.replace("SECRET", f'{secret} = "{_VALUE}"'))
    assert not [word for word in ("correct", "horse", "battery") if word in said]


def test_the_error_for_a_setting_in_the_wrong_toml_table_helps_to_locate_it(problem):
    """The error lists the table's keys, or advises moving the setting to the top level."""
    lines = f'match = "users"\nnats_password = "{_VALUE}"'
    assert "a table with the keys 'match', 'nats_password'" in problem(f"[collections]\n{lines}")
    assert "move it above the first [[collections]]" in problem(f"[[collections]]\n{lines}")


@pytest.mark.parametrize(
    "value",
    ["3000 NATS_PASSWORD=horse", "mongodb://h/shop?tlsCertificateKeyFilePassword=horse"],
)
def test_an_error_does_not_reveal_a_secret_in_the_wrong_variable(problem, value):
    """The error about an invalid HTTP_PORT doesn't quote a password that is part of the value.

    A missing line break in an env file gives a value such as `3000 NATS_PASSWORD=horse`. A URI with
    a password may also be assigned to the wrong variable.
    """
    assert "horse" not in problem(HTTP_PORT=value)


@pytest.mark.parametrize("depth", [300, 1200])
@pytest.mark.parametrize(
    "nest",
    [
        lambda depth: f"mongo_pipeline = {'[' * depth}{']' * depth}",
        lambda depth: f"http_port = {'{a = ' * depth}1{'}' * depth}",
        lambda depth: f"http_port{'.a' * depth} = 1",
        lambda depth: f'[[mongo_pipeline]]\n"$match"{".a" * depth} = 1',
    ],
    ids=["arrays", "inline tables", "dotted key", "pipeline"],
)
def test_too_deeply_nested_toml_gets_a_clear_error(problem, nest, depth):
    """Without the depth limit, Python would raise RecursionError during or after parsing."""
    assert "nested more than 200 levels deep" in problem(nest(depth))


@pytest.mark.parametrize("depth", [300, 900, 5000])
def test_a_too_deeply_nested_pipeline_gets_a_clear_error(problem, depth):
    """Without the limit, a RecursionError might occur as late as when the change stream opens."""
    condition = '{"a":' * depth + "1" + "}" * depth
    assert "nested too deeply" in problem(MONGO_PIPELINE=f'[{{"$match":{condition}}}]')


@pytest.mark.parametrize(
    ("setting", "suffix"), [("MONGO_EXCLUDE_FIELDS", ""), ("MONGO_MASK_FIELDS", ":redact")]
)
def test_a_field_path_with_too_many_levels_gets_a_clear_error(problem, setting, suffix):
    """Without the limit, the event encoder would raise RecursionError."""
    assert "path has 2,000 parts" in problem(**{setting: ".".join("a" * 2000) + suffix})


@pytest.mark.parametrize("path", ["cards.$[].number", "cards.$.number", "cards.$[card].number"])
def test_positional_operators_are_removed_from_excluded_and_masked_paths(path):
    """`cards.$[].number` becomes `cards.number`, which hides the field in all array elements."""
    variables = {
        "MONGO_EXCLUDE_FIELDS": f"{path},cards.number,owner.$id",
        "MONGO_MASK_FIELDS": f"old.{path}:redact",
    }
    hidden = (
        load_settings(_ENOUGH | variables).for_collection(Namespace("shop", "users")).hidden_fields
    )
    assert hidden == ("cards.number", "owner.$id", "old.cards.number")
    shown = {it.name: it.value for it in settings_in_force(_ENOUGH | variables)}
    assert shown["MONGO_MASK_FIELDS"] == "old.cards.number:redact"


@pytest.mark.parametrize(
    ("name", "value", "is_comment"),
    [
        ("MONGO_WATCH_COLLECTIONS", "users,movies # note", True),
        ("MONGO_EXCLUDE_FIELDS", "ssn\t#personal, see the policy", True),
        ("MONGO_URI", "mongodb://127.0.0.1/shop?appName=mnc # staging", True),
        ("MONGO_WATCH_COLLECTIONS", "users,room#1", False),
        ("MONGO_QUERY", '{"title": "issue #1"}', False),
        ("MONGO_MASK_KEY", " # set this in production", True),
        ("MONGO_MASK_KEY", "#sixteen#letters#", False),
    ],
)
def test_a_comment_that_an_env_file_has_left_in_a_value_is_reported(name, value, is_comment):
    """`ssn # personal` is a valid name of a field, so `ssn` itself would be published."""
    environ = _ENOUGH | {name: value}
    warnings = find_setting_warnings(environ, load_settings(environ))
    named = [each.problem.split()[0] for each in warnings if each.kind == "comment"]
    assert named == ([name] if is_comment else [])


@pytest.mark.parametrize("setting", ["HTTP_PORT=3000", "MONGO_SNAPSHOT=never", "MONGO_QUERY={}"])
def test_a_comment_that_makes_a_value_invalid_is_named_as_the_cause(problem, setting):
    name, value = setting.split("=")
    assert "a comment after a value" in problem(**{name: f"{value} # the default"})


@pytest.mark.parametrize("variable", ["MNC_CONFIG", "NATS_TOKEN_FILE"])
def test_a_huge_file_is_rejected_without_being_read(problem, tmp_path, variable):
    with (tmp_path / "dump").open("wb") as file:
        file.truncate(4 * 10**9)  # sparse
    for path in (file.name, "/dev/zero"):
        assert "is larger than 64 MiB" in problem(**{variable: path})
