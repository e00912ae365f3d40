"""A mistake in the settings gets a clear error, which quotes no secret."""

import pytest

from mnc.config import load_settings, setting_descriptions, settings_in_force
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
def test_a_secret_that_became_part_of_another_setting_is_not_quoted(problem, toml, secret):
    """TOML puts every line below a table's header into that table."""
    said = problem(toml.replace("SECRET", f'{secret} = "{_VALUE}"'))
    assert not [word for word in ("correct", "horse", "battery") if word in said]


def test_a_misplaced_setting_is_named_with_its_remedy(problem):
    """The keys are enough to find the mistake."""
    lines = f'match = "users"\nnats_password = "{_VALUE}"'
    assert "a table with the keys 'match', 'nats_password'" in problem(f"[collections]\n{lines}")
    assert "move it above the first [[collections]]" in problem(f"[[collections]]\n{lines}")


@pytest.mark.parametrize(
    "value",
    ["3000 NATS_PASSWORD=horse", "mongodb://h/shop?tlsCertificateKeyFilePassword=horse"],
)
def test_a_secret_in_the_wrong_variable_is_not_quoted(problem, value):
    """A line break is missing in a file of variables, or a URI was given to another setting."""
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
def test_absurdly_nested_toml_is_explained(problem, nest, depth):
    """Python would raise a RecursionError, while it parses the file or later."""
    assert "nested more than 200 levels deep" in problem(nest(depth))


@pytest.mark.parametrize("depth", [300, 900, 5000])
def test_an_absurdly_nested_pipeline_is_explained(problem, depth):
    """At some depths, the RecursionError would only come when the change stream is opened."""
    condition = '{"a":' * depth + "1" + "}" * depth
    assert "nested too deeply" in problem(MONGO_PIPELINE=f'[{{"$match":{condition}}}]')


@pytest.mark.parametrize(
    ("setting", "suffix"), [("MONGO_EXCLUDE_FIELDS", ""), ("MONGO_MASK_FIELDS", ":redact")]
)
def test_an_absurdly_long_path_is_explained(problem, setting, suffix):
    """The encoder would raise a RecursionError."""
    assert "a path has 2,000 levels" in problem(**{setting: ".".join("a" * 2000) + suffix})


@pytest.mark.parametrize("path", ["cards.$[].number", "cards.$.number", "cards.$[card].number"])
def test_a_path_as_in_an_update_hides_the_field_in_all_elements(path):
    """`mnc config` shows how it was understood."""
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
