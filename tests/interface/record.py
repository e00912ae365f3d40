"""The record of the released interface, `interface.txt`, and how it is compared with the code.

The record has one line for each item that a script, a dashboard or an alert may depend on:

    json GET /status .collections[].lag_s => number

The item is before the arrow and its type after it; some items have no type. A test fails if a
recorded item is gone or has another type. New items fail nothing, and are added to the record with
`MNC_RECORD_INTERFACE=1`. That never changes a line, so a break always takes an edit by hand.

Only what the manual names is promised, so recording also removes the other items.

`declared.py` finds the items that the code declares, and `observed.py` those that only a running
connector shows.
"""

import os
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

PATH = Path(__file__).with_name("interface.txt")

_HEADER = "# What users depend on; see record.py. Removing or changing a line breaks them.\n"
_ARROW = " => "

_DOCS = PATH.parents[2] / "docs"
_NOT_FOR_USERS = {"architecture", "internals", "releasing", "upgrading", "worker-design"}
"""Pages that also name internals, or what has been removed."""


class Interface:
    """Items and their types."""

    def __init__(self):
        self._types = defaultdict(set)

    def add(self, item, kind=None):
        """Note an item, and one more type of it. An item without a type only has to exist."""
        self._types[item].update([] if kind is None else [str(kind)])

    def add_json(self, item, value, *, opaque=(), path=""):
        """Note each field of a JSON value, except for those inside the `opaque` fields.

        Null is not recorded as a type, because most fields are null at one time or another.
        """
        self.add(f"{item} {path or '.'}", _JSON_TYPES[type(value)])
        if isinstance(value, list):
            for each in value:
                self.add_json(item, each, opaque=opaque, path=f"{path}[]")
        elif isinstance(value, dict) and path not in opaque:
            for name, each in value.items():
                self.add_json(item, each, opaque=opaque, path=f"{path}.{name}")

    def as_dict(self):
        return {item: " | ".join(sorted(kinds)) for item, kinds in self._types.items()}


_JSON_TYPES = {
    type(None): None,
    bool: "boolean",
    int: "number",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}


def breaks(recorded, found):
    """Describe each recorded item that is gone, or has another type. Null fits every type."""
    return [
        f"{item} is gone" if item not in found else f"{item} was {kind}, and is {found[item]}"
        for item, kind in recorded.items()
        if item not in found or (kind and found[item] and kind != found[item])
    ]


def is_documented(item):
    """Return whether the manual has each name of an item: its fields, option, path, and so on."""
    kind, subject, *details = item.split()
    is_of_command = (kind, subject) == ("json", "mnc") and details[0] != "status"
    if kind in {"exit", "piped"} or is_of_command:  # docs/commands.md promises these as a whole
        return True
    names = [it for it in details if it.startswith(("/", "--"))]
    names += re.findall(r"\w+", " ".join(it for it in details if it.startswith(".")))
    if kind in {"log", "logged"}:
        names.append(subject)
    return set(names) <= _names_in_manual()


@cache
def _names_in_manual():
    """Return the words, options, log events and paths in the manual's code spans and blocks."""
    text = "".join(it.read_text() for it in _DOCS.glob("*.md") if it.stem not in _NOT_FOR_USERS)
    code = " ".join(it[1] for it in re.findall(r"(`+)(.+?)\1", text, re.DOTALL))
    patterns = (r"\w+", r"--[\w-]+", r"\w+\.\w+", r"/[\w.-]*")
    return {name for pattern in patterns for name in re.findall(pattern, code)}


def read_record():
    lines = (line for line in PATH.read_text().splitlines() if not line.startswith("#"))
    return {item: kind for item, _, kind in (line.partition(_ARROW) for line in lines)}


def assert_compatible(interface, *prefixes):
    """Compare `interface` with the recorded items that begin with one of `prefixes`."""
    found, record = interface.as_dict(), read_record()
    assert all(item.startswith(prefixes) for item in found)
    if os.environ.get("MNC_RECORD_INTERFACE"):
        record = found | {item: kind or found.get(item, "") for item, kind in record.items()}
        record = {item: kind for item, kind in record.items() if is_documented(item)}
        lines = (f"{item}{_ARROW}{kind}" if kind else item for item, kind in sorted(record.items()))
        PATH.write_text(_HEADER + "".join(f"{line}\n" for line in lines))
    recorded = {item: kind for item, kind in record.items() if item.startswith(prefixes)}
    assert recorded, f"{PATH.name} has nothing of {prefixes}"
    broken = breaks(recorded, found)
    assert not broken, "\n".join(["this breaks what was released:", *broken])
