"""Describe the settings for `--help`, error messages, the manual and the TOML file's schema."""

import ast
import inspect
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from typing import Any, get_args

from pydantic import (
    SecretStr,
)
from pydantic.fields import FieldInfo

from mnc.config.collection import (
    Allowed,
    CollectionSettings,
    Group,
    Section,
    Shapes,
)
from mnc.config.nats import NatsSecurity
from mnc.config.settings import Settings, format_value


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingDescription:
    """A setting as users see it."""

    name: str
    """The name of the environment variable. The TOML key is the same name in lower case."""
    field: str
    is_secret: bool
    default: str | None
    """The default as a user would write it, or "unset"; None if the setting is required."""
    allowed: str
    group: Group
    """The heading under which the manual lists the setting."""
    is_for_sections: bool

    @property
    def description(self) -> str:
        """The setting's description, from its docstring."""
        return _docstrings()[self.field]


def setting_descriptions() -> tuple[SettingDescription, ...]:
    """Describe every setting that can be a variable, in the order of the manual."""
    rows = (
        SettingDescription(
            name=name.upper(),
            field=name,
            is_secret=SecretStr in (field.annotation, *get_args(field.annotation)),
            default=_default(field),
            allowed=_allowed(name, field),
            group=_group(name, field),
            is_for_sections=name in CollectionSettings.model_fields,
        )
        for name, field in Settings.model_fields.items()
        if name != "collections"
    )
    return tuple(sorted(rows, key=lambda row: ([*Group].index(row.group), row.name)))


def _default(field: FieldInfo) -> str | None:
    if field.is_required():
        return None
    return "unset" if field.default == "" else format_value(field.default)


def _group(name: str, field: FieldInfo) -> Group:
    """Return a setting's explicit `Group`, or else the default of the class that declares it."""
    for rule in field.metadata:
        if isinstance(rule, Group):
            return rule
    if name in CollectionSettings.model_fields:
        return Group.CONTENT
    return Group.CONNECTION if name in NatsSecurity.model_fields else Group.PROCESS


def _allowed(name: str, field: FieldInfo) -> str:
    """Describe the allowed values: a setting's `Allowed`, or else its bounds or choices."""
    for rule in field.metadata:
        if isinstance(rule, Allowed):
            return rule.text
    if field.annotation in (int, float):
        least, most = (rule for rule in field.metadata if not isinstance(rule, Group | Shapes))
        return f"{'seconds,' if name.endswith('_s') else 'a number'} from {least.ge} to {most.le}"
    *others, last = ("true", "false") if field.annotation is bool else get_args(field.annotation)
    return f"{', '.join(others)} or {last}"


@cache
def _docstrings() -> Mapping[str, str]:
    """Return each setting's docstring, joined into one line.

    Pydantic can extract them, too, but that adds 100 ms to every start.
    """
    found = {}
    for model in (NatsSecurity, CollectionSettings, Section, Settings):
        (definition,) = ast.parse(inspect.getsource(model)).body
        assert isinstance(definition, ast.ClassDef)  # noqa: S101 - for mypy
        for setting, text in pairwise(definition.body):
            match setting, text:
                case (
                    ast.AnnAssign(target=ast.Name(id=name)),
                    ast.Expr(value=ast.Constant(value=str(docstring))),
                ):
                    found[name] = " ".join(docstring.split())
    return found


def toml_schema() -> dict[str, object]:
    """Return the TOML file's JSON schema. No key is required, as variables may supply it."""
    schema: dict[str, Any] = Settings.model_json_schema()
    del schema["required"]
    of_sections = schema["$defs"]["Section"]["properties"]
    for key in of_sections.values():
        key.pop("default", None)  # a section inherits from the top level instead
    for settings in (schema["properties"], of_sections):
        for name, key in settings.items():
            settings[name] = dict(sorted({**key, "description": _docstrings()[name]}.items()))
    return schema | {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "MNC_CONFIG",
        "description": "The settings of mnc, in the TOML file that MNC_CONFIG names.",
    }
