"""Find the parts of the interface that the code declares, without running a connector."""

import ast
import inspect
import re
from pathlib import Path

import click
from prometheus_client.parser import text_string_to_metric_families
from pydantic import TypeAdapter
from tests.interface.record import Interface
from tests.support.exercised_metrics import exercised_metrics
from tests.support.exposed import exposed

import mnc
from mnc.commands.cli import main
from mnc.config import setting_descriptions, toml_schema
from mnc.encode.document_id import decode_document_id
from mnc.encode.subject import decode_name
from mnc.telemetry.metrics import Metrics
from mnc.telemetry.status import Status

PREFIXES = ("command ", "import ", "labels ", "log ", "schema ", "setting ")

_EVENT = re.compile(r"[a-z]+\.[a-z_]+")
_LEVELS = {"debug", "info", "warning", "error", "exception"}


def declared_interface():
    interface = Interface()
    _add_command(interface, "mnc", main)
    _add_settings(interface)
    # A running connector shows only some of these optional fields and labels at any time.
    status = TypeAdapter(Status).json_schema()
    _add_schema(interface, "schema /status ", status, status["$defs"])
    _add_metrics(interface)
    for path in Path(mnc.__file__).parent.rglob("*.py"):
        _add_log_events(interface, path.read_text())
    for function in (decode_name, decode_document_id):  # the manual names these
        for name, parameter in inspect.signature(function).parameters.items():
            item = f"import {function.__module__}.{function.__name__}({name})"
            interface.add(item, parameter.kind.description)
    return interface


def _add_command(interface, name, command):
    interface.add(f"command {name}")
    for parameter in command.params:
        info = parameter.to_info_dict()
        kind = "flag" if info.get("is_flag") else parameter.type.name
        kind += ", any number" * (parameter.nargs == -1) + ", required" * parameter.required
        if isinstance(parameter, click.Argument):
            interface.add(f"command {name} ARGUMENT {command.params.index(parameter) + 1}", kind)
            continue
        if info["default"] is not None and not info["is_flag"]:
            kind += f", default {info['default']}"
        for option in (*parameter.opts, *parameter.secondary_opts):
            interface.add(f"command {name} {option}", kind)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for each in command.list_commands(context):
            _add_command(interface, f"{name} {each}", command.get_command(context, each))


def _add_metrics(interface):
    ordered = {family.name: family.label_names for family in Metrics().by_collection}
    for family in text_string_to_metric_families(exposed(exercised_metrics())):
        if family.name.startswith("mnc_") and not family.name.endswith("_created"):
            shown = {label for sample in family.samples for label in sample.labels} - {"le"}
            labels = ordered.get(family.name) or sorted(shown)
            interface.add(f"labels {family.name}", ", ".join(labels) or "none")


def _add_settings(interface):
    properties = toml_schema()["properties"]
    for row in setting_descriptions():
        item = f"setting {row.name}"
        interface.add(item, "required" if row.default is None else f"default {row.default}")
        # One item for each, because a setting may come to accept more.
        for accepted in _accepted(properties[row.field]):
            interface.add(f"{item} accepts {accepted}")
        if row.is_secret:
            interface.add(f"{item}_FILE")
        if row.is_for_sections:
            interface.add(f"{item} in a section")


def _accepted(schema):
    """Yield the choices or types in the schema of a setting."""
    for each in schema.get("anyOf", [schema]):
        if each["type"] != "null":
            yield from map(repr, each["enum"]) if "enum" in each else [each["type"]]
            yield from map(repr, each.get("items", {}).get("enum", ()))


def _add_schema(interface, item, schema, definitions):
    for each in schema.get("anyOf", [schema]):
        own = definitions[each["$ref"].rpartition("/")[2]] if "$ref" in each else each
        interface.add(item.strip(), None if own.get("type") == "null" else own.get("type"))
        children = {f".{name}": child for name, child in own.get("properties", {}).items()}
        children |= {"[]": own.get("items"), ".*": own.get("additionalProperties")}
        for step, child in children.items():
            if isinstance(child, dict):
                _add_schema(interface, item + step, child, definitions)


def _add_log_events(interface, source):
    """Add the events that a module logs, and the fields that its calls name."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=function, args=[ast.Constant(value=str(event)), *_]):
                methods = {it.attr for it in ast.walk(function) if isinstance(it, ast.Attribute)}
                if _EVENT.fullmatch(event) and methods & _LEVELS:
                    interface.add(f"log {event}")
                    for keyword in node.keywords:
                        if keyword.arg not in {None, "exc_info"}:
                            interface.add(f"log {event} .{keyword.arg}")
