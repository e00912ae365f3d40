"""The manual's filters reach `mnc` unchanged through Compose, Helm and the TOML file."""

import re
import tomllib
from collections import defaultdict
from string import Template

import yaml
from tests.deploy.charts import templated
from tests.deploy.checkout import ROOT
from tests.stage.single_instance import watching

from mnc.config.filter_summary import filter_summary

_QUERY = '{"account.closed":{"$ne":true}}'


def _block(page, start):
    return re.search(rf"```\w+\n({re.escape(start)}.*?)```", (ROOT / page).read_text(), re.DOTALL)[
        1
    ]


def _through_compose(text):
    """Compose has the same syntax for variables as Python's templates."""
    return Template(text).substitute(defaultdict(str))


def _read(query):
    return watching("users", mongo_query=query).mongo_query


def test_the_query_with_an_operator_is_the_same_in_each_format(tmp_path):
    page = "docs/filters.md"
    compose = yaml.safe_load(_through_compose(_block(page, "# compose.yaml")))
    manifests = templated(yaml.safe_load(_block(page, "# values.yaml")), tmp_path)
    (config_map,) = (it for it in manifests if it["kind"] == "ConfigMap")
    assert _read(compose["environment"]["MONGO_QUERY"]) == _QUERY
    assert _read(config_map["data"]["MONGO_QUERY"]) == _QUERY
    assert _read(tomllib.loads(_block(page, "# mnc.toml"))["mongo_query"]) == _QUERY


def test_a_second_connector_has_the_same_settings_in_compose_and_helm(tmp_path):
    page = "docs/several-connectors.md"
    service = yaml.safe_load(_block(page, "services:"))["services"]["copies"]
    lines = [
        it for name in service["env_file"] for it in _block(page, f"# {name}").splitlines()[1:]
    ]
    variables = dict(_through_compose(it).split("=") for it in lines)
    shared, own = (yaml.safe_load(_block(page, f"# {it}.yaml")) for it in ("shared", "copies"))
    manifests = templated(shared | {"settings": shared["settings"] | own["settings"]}, tmp_path)
    (config_map,) = (it for it in manifests if it["kind"] == "ConfigMap")
    assert variables["MONGO_EXCLUDE_FIELDS"] == "card"
    assert variables.items() <= config_map["data"].items()
    assert variables.keys().isdisjoint(service["environment"])


def test_the_shell_examples_survive_compose():
    pages = "".join(it.read_text() for it in (ROOT / "README.md", *ROOT.glob("docs/*.md")))
    examples = re.findall(r"export (MONGO_QUERY|MONGO_PIPELINE)='(.*?)'", pages)
    assert examples
    for _, text in examples:
        assert _through_compose(text) == text


def test_the_outbox_inherits_no_filter_that_drops_messages():
    settings = watching(
        "outbox",
        mongo_query={"status": "paid"},
        mongo_pipeline=[{"$match": {"fullDocument.total": 1}}],
        **tomllib.loads(_block("docs/outbox.md", "[[collections]]")),
    )
    own = settings.for_collection(settings.namespace_of("outbox"))
    assert filter_summary(own, shows_values=True) == {}
