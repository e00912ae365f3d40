"""The rule for internals: a test must use a program from outside, and not reach into it.

A test uses a program from outside if it starts a process, calls the command line, imports a client,
or reads a file of the checkout. Any other test would only exercise the release's own modules.

A test reaches into a program if it
- patches `sys.modules` or an object of `mnc`, or uses a private name of a client;
- runs a script that imports modules of `mnc`, as tests do that patch a bug into a connector;
- compares a file with the release's own source code: with the output of a generator, or with the
  settings that its `load_settings` accepts. Any new alert or setting would fail such a test.

Both are decided from the source, by following the names that a test and its fixtures use through
the test helpers.
"""

import ast
import re
from functools import cache

_OUTSIDE = re.compile(r"(subprocess|__file__|mnc\.cli\.run|mnc_client|mnc_postgres)(\.|$)")

_INSIDE = "<inside>"
"""Stands among the names that a definition uses if it patches `mnc` or has a script for it."""

_INSIDE_NAME = re.compile(
    rf"""{_INSIDE} | sys\.modules
    | (mnc_client|mnc_postgres)[\w.]*\._[^_]\w*
    | generate\.[\w.]+\.files | generate\.monitoring\.alerts\.(ALERTS|groups)
    """,
    re.VERBOSE,
)
_STARTS_MNC = {"mnc.cli.run", "tests.forked.ForkedProcess", "tests.support.forked.ForkedProcess"}
_IMPORT_IN_SCRIPT = re.compile(r"\bfrom mnc\.[\w.]+ import |\bimport mnc\.")
_IMPORT_IN_HELPER = re.compile(r"\nfrom mnc\.(?!embedded\.servers )")
"""Helpers import `mnc.embedded.servers` to supervise a process, not to reach into a connector."""


def depends_on_internals(root, functions):
    """Apply the rule to a test and its fixtures, given as dotted names below the folder `root`."""
    names, pending = set(), list(functions)
    while pending:
        name = pending.pop()
        if name not in names:
            names.add(name)
            pending += _uses(root, name)
    if "mnc.config.load_settings" in names and not names & _STARTS_MNC:
        return True
    return any(map(_INSIDE_NAME.fullmatch, names)) or not any(map(_OUTSIDE.match, names))


@cache
def _uses(root, name):
    """Return the dotted names in a definition; none if it isn't below `root`."""
    module, _, member = name.rpartition(".")
    definitions = _definitions(root, module)
    names = set()
    for definition in definitions.get(member, ()):
        if isinstance(definition, str):
            names.add(definition)
        else:
            for node in ast.walk(definition):
                names.update(_used_by(node, module, definitions))
    # A helper that starts its own module as a script passes on its file or its name.
    starts_itself = module in names or {"sys.executable", "__file__"} <= names
    if starts_itself and _is_script_on_mnc(root, module):
        names.add(_INSIDE)
    return names


def _used_by(node, module, definitions):
    def imported_as(name):
        return [it for it in definitions.get(name, ()) if isinstance(it, str)]

    match node:
        case ast.Name(id="__file__"):
            yield "__file__"
        case ast.Constant(value=text) if text == module:
            yield module
        case ast.Name(id=used) if used in definitions:
            yield f"{module}.{used}"
        case ast.Attribute(value=ast.Name(id=owner), attr=attribute):
            yield from (f"{imported}.{attribute}" for imported in imported_as(owner))
        case ast.Constant(value=str(text)) if _IMPORT_IN_SCRIPT.search(text):
            yield _INSIDE
        case ast.Call(func=ast.Attribute(attr="setattr" | "setitem"), args=[target, *_]):
            if isinstance(target, ast.Constant):
                patched = [str(target.value)]
            else:
                patched = imported_as(ast.unparse(target).partition(".")[0])
            yield from (_INSIDE if it.startswith("mnc.") else it for it in patched)


def _is_script_on_mnc(root, module):
    source = _source(root, module)
    return '\nif __name__ == "__main__"' in source and bool(_IMPORT_IN_HELPER.search(source))


def _source(root, module):
    path = root / f"{module.replace('.', '/')}.py"
    return path.read_text() if path.is_file() else ""


@cache
def _definitions(root, module):
    """Map each global of a module to the statements that define it, or to what it imports."""
    definitions = {}
    for statement in ast.parse(_source(root, module)).body:
        for name, definition in _defined_by(statement):
            definitions.setdefault(name, []).append(definition)
    return definitions


def _defined_by(statement):
    match statement:
        case ast.Import(names=aliases):
            return [(it.asname or it.name, it.name) for it in aliases]
        case ast.ImportFrom(module=module, names=aliases):
            return [(it.asname or it.name, f"{module}.{it.name}") for it in aliases]
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return [(name, statement)]
    names = [node for node in ast.walk(statement) if isinstance(node, ast.Name)]
    return [(name.id, statement) for name in names if isinstance(name.ctx, ast.Store)]
