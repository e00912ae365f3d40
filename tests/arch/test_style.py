"""Style rules that the linters don't check."""

import ast
import re
import subprocess
from pathlib import Path

import pytest

_ROOT = Path(__file__).parents[2]

# Written so that this line has no such path itself.
_PRIVATE_PATH = re.compile(r"(?<![\w.~}-])/(?:work|root|home|Users|opt)(?=/)")


def test_no_file_contains_a_machine_specific_path():
    """The repository must work on any machine, so paths such as home directories are banned."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, check=True)
    paths = [_ROOT / name for name in listed.stdout.split("\0") if name]
    found = [
        f"{path}:{number}"
        for path in paths
        if path.is_file()
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1)
        if _PRIVATE_PATH.search(line)
    ]
    assert found == []


def test_the_source_has_one_assignment_per_line():
    """In `a, b = x, y`, a reader has to pair each name with its value. Unpacking is fine."""
    paths = [*(_ROOT / "src").rglob("*.py"), *(_ROOT / "clients" / "python").rglob("*.py")]
    found = [f"{path}:{line}" for path in paths for line in _paired_assignments(path.read_text())]
    assert found == []


def test_the_style_check_tells_paired_assignments_from_unpacking():
    source = "a, b = 1, 2\na, b = pair\npair = a, b\npair = a, b = 1, 2"
    assert _paired_assignments(source) == [1, 4]


def _paired_assignments(source):
    """Return the numbers of the lines that assign several values to as many targets."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Assign)
        and isinstance(node.value, ast.Tuple)
        and any(isinstance(target, ast.Tuple) for target in node.targets)
    ]


def test_every_protocol_class_has_at_least_two_implementations():
    """A `Protocol` with one implementation is needless: callers can use that class directly."""
    sources = [path.read_text() for path in (_ROOT / "src").rglob("*.py")]
    assert _without_choice(sources) == []


@pytest.mark.parametrize(
    ("others", "found"),
    [
        ("", ["Port"]),
        ("class Second:\n  def save(self): ...", ["Port"]),
        ("class Second(First): ...", []),
        ("class Second:\n  def __init__(self): self.name = ''\n  def save(self): ...", []),
    ],
)
def test_the_style_check_detects_a_protocol_with_only_one_implementation(others, found):
    """A class implements a `Protocol` only if it defines or inherits all of its members."""
    port = "class Port(Protocol):\n  name: str\n  def save(self): ..."
    first = "class First:\n  name = ''\n  def save(self): ..."
    callback = "class Callback(Protocol):\n  def __call__(self): ..."
    assert _without_choice([port, first, callback, others]) == found


def _without_choice(sources):
    """Return the protocols that fewer than two classes implement, except for callbacks."""
    nodes = [node for source in sources for node in ast.walk(ast.parse(source))]
    classes = {node.name: node for node in nodes if isinstance(node, ast.ClassDef)}

    def bases(name):
        return [base.id for base in classes[name].bases if isinstance(base, ast.Name)]

    def members(name):
        inherited = [members(base) for base in bases(name) if base in classes]
        return _own_members(classes[name]).union(*inherited)

    protocols = {name: members(name) for name in classes if "Protocol" in bases(name)}
    concrete = [members(name) for name in classes if name not in protocols]
    return [
        name
        for name, wanted in protocols.items()
        if wanted != {"__call__"} and sum(wanted <= having for having in concrete) < 2
    ]


def _own_members(node):
    """Return the names of a class's methods and fields, including fields that methods set."""
    found = set()
    for each in ast.walk(node):
        match each:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                found.add(name)
            case ast.Attribute(value=ast.Name("self"), attr=name, ctx=ast.Store()):
                found.add(name)
            case ast.Name(id=name, ctx=ast.Store()):
                found.add(name)
    return found
