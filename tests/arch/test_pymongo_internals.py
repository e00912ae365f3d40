"""Only one package uses pymongo's private parts, so an upgrade has one place to review."""

import ast
from pathlib import Path

_PACKAGE = Path(__file__).parents[2] / "src" / "mnc"

_DOCUMENTED = {
    *("client_session", "collection", "database", "errors", "monitoring", "read_concern"),
    *("read_preferences", "server_description", "topology_description", "uri_parser"),
    *("change_stream", "write_concern"),
}
"""The public modules of pymongo that mnc imports."""


def test_only_pymongo_internals_uses_private_parts_of_pymongo():
    """Private parts are undocumented modules, and names or attributes with an underscore."""
    users = {
        path.parent.relative_to(_PACKAGE).as_posix()
        for path in _PACKAGE.rglob("*.py")
        if _uses_private_parts(path)
    }
    assert users == {"mongo/pymongo_internals"}


def _uses_private_parts(path):
    source = path.read_text()
    if "pymongo" not in source and not path.is_relative_to(_PACKAGE / "mongo"):
        return False
    if "SLF001" in source:  # the linter demands this exemption for each private attribute
        return True
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("pymongo"):
            module = node.module.partition(".")[2]
            if module not in {"", *_DOCUMENTED} or any(it.name[0] == "_" for it in node.names):
                return True
    return False
