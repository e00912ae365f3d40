"""The manual matches the code, and its links and commands are valid."""

import ast
import re
import subprocess
from pathlib import Path

import click
import pytest
from generate.manual import FOLDER, rewritten
from generate.monitoring.alerts import groups
from tests.support.manual import PAGES

from mnc.commands.cli import main
from mnc.problems import Kind

_ROOT = Path(__file__).parents[2]

_each = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)


@_each
def test_generated_sections_of_the_manual_are_up_to_date(page):
    """Regenerating a page from the code changes nothing. If it does, run `python -m generate`."""
    assert rewritten(page.read_text()) == page.read_text()


def test_every_log_event_is_documented():
    """The manual lists exactly the events that the code logs, with the correct log levels."""
    logged = {}
    for path in (_ROOT / "src").rglob("*.py"):
        for event, level in _logged(path):
            logged.setdefault(event, set()).add(level)
    text = (FOLDER / "metrics-and-log.md").read_text()
    documented = {
        event: set(levels.split(", "))
        for events, levels in re.findall(rf"^\| (`.+?`) \| ({_SHOWN}) \|", text, re.MULTILINE)
        for event in re.findall(r"`(\w+\.\w+)`", events)
    }
    for event, level in re.findall(r"`(\w+\.\w+)` \((\w+)\)", text):
        documented[event] = {level}
    assert documented == logged


@_each
def test_the_manual_has_no_broken_internal_links(page):
    """Each relative link points to an existing file, and its anchor to an existing heading."""
    for target in re.findall(r"\]\((?!https?://)([^)\s]+)\)", _without_code(page.read_text())):
        _check_link(target, page)


def test_links_from_the_code_to_the_manual_are_valid():
    """The pages and headings that source files, scripts and manifests refer to exist."""
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=_ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    found = 0
    for name in filter(None, listed.stdout.split("\0")):
        path = _ROOT / name
        if path.suffix in {".md", ".png"} or not path.is_file():
            continue
        for target in re.findall(
            r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", path.read_text(errors="replace")
        ):
            _check_link(target, _ROOT / "README.md")
            found += 1
    assert found > 10


def test_the_runbook_links_of_alerts_and_problems_are_valid():
    """These links are assembled from parts, so a search of the source code doesn't find them."""
    of_alerts = re.findall(r"docs/[\w-]+\.md#[\w-]+", str(groups()))
    assert of_alerts
    for target in {*of_alerts, *(kind.runbook for kind in Kind)}:
        _check_link(target, _ROOT / "README.md")


def test_the_index_lists_each_manual_page_exactly_once():
    """The menu of the documentation site is generated from that list."""
    index = FOLDER / "index.md"
    listed = re.findall(r"\]\(([\w./-]+\.md)\)", index.read_text())
    assert sorted([index, *((FOLDER / name).resolve() for name in listed)]) == PAGES


def test_troubleshooting_quotes_real_error_messages():
    """Users search the page for the message that they see. A … in a quote stands for a value."""
    page = (FOLDER / "troubleshooting.md").read_text()
    section = page.partition("\n## Error messages\n")[2].partition("\n## ")[0]
    quoted = re.findall(r"^\| `(.+?)` \|", section, re.MULTILINE)
    trees = (ast.parse(path.read_text()) for path in (_ROOT / "src").rglob("*.py"))
    messages = "\n".join(text for tree in trees for text in _strings(tree))
    assert len(quoted) > 20
    assert [text for text in quoted if text not in messages] == []


def _strings(node):
    """Yield the string literals other than docstrings, with … for each formatted value."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(it.value if isinstance(it, ast.Constant) else "…" for it in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _strings(child)


@_each
def test_paths_mentioned_in_the_manual_exist(page):
    """Scripts, manifests, modules and folders that a page names are in the repository."""
    text = page.read_text()
    for path in re.findall(r"(?<![\w/])\.(?:scripts|k8s|ci)/[\w./-]*\w", text):
        assert (_ROOT / path).exists(), path
    text = re.sub(r"\[`([\w.]+)`\]\([\w./]+/\1\)", "", text)  # the test of links checks these
    for path in re.findall(r"`((?:\w+/)+(?:\w+\.py)?|\w+\.py)`", text):
        places = (_ROOT, _ROOT / "src" / "mnc")
        assert any((place / path).exists() for place in places), path


_COMMIT = re.compile(r"(?<![\w-])(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{7,8}(?![\w…-])")
"""An abbreviated commit id. Ids of documents and digests are longer, or end with an ellipsis."""

_MAY_NAME_COMMITS = {"architecture.md", "releasing.md"}


@pytest.mark.parametrize(
    "page", [it for it in PAGES if it.name not in _MAY_NAME_COMMITS], ids=lambda page: page.name
)
def test_user_facing_pages_do_not_mention_git_commits(page):
    """The manual describes the current product. Notes on old versions belong in the changelog."""
    text = page.read_text()
    assert _COMMIT.findall(text) == []
    assert re.findall(r"\b(?:earlier|older|previous) commits?\b", text, re.IGNORECASE) == []


@_each
def test_shell_examples_in_the_manual_use_only_existing_options(page):
    """Every option that a shell example passes to an `mnc` command is one that it accepts."""
    for name, words in _commands(page):
        command = main.get_command(click.Context(main), name)
        if isinstance(command, click.Group) and words and words[0] in command.commands:
            command = command.commands[words[0]]
        assert isinstance(command, click.Command)
        known = {option for parameter in command.params for option in parameter.opts}
        options = {word.partition("=")[0] for word in words if word.startswith("-")}
        assert options <= {*known, "--help"}, (name, words)


def _check_link(target, page):
    name, _, anchor = target.partition("#")
    linked = (page.parent / name).resolve() if name else page
    assert linked.exists(), target
    if anchor:
        assert anchor in _anchors(linked), target


def _anchors(page):
    """Return the anchors that GitHub generates for the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", _without_blocks(page.read_text()), re.MULTILINE)
    plain = (re.sub(r"[^\w\- ]", "", heading.lower()) for heading in headings)
    return {heading.replace(" ", "-") for heading in plain}


def _without_blocks(text):
    return re.sub(r"^ *```.*?^ *```$", "", text, flags=re.MULTILINE | re.DOTALL)


def _without_code(text):
    return re.sub(r"`[^`\n]*`", "", _without_blocks(text))


def _commands(page):
    """Yield the name and the arguments of each `mnc` command in a page's shell blocks."""
    names = "|".join(main.list_commands(click.Context(main)))
    for block in re.findall(r"^ *```sh\n(.*?)^ *```$", page.read_text(), re.MULTILINE | re.DOTALL):
        command = rf"(?<!--namespace )\bmnc ({names})\b([^;&#|<>\n]*)"  # not `kubectl wait`
        for name, words in re.findall(command, block):
            yield name, words.split()


_NAME = re.compile(r"[a-z]+\.[a-z_]+")
_LEVELS = {"debug", "info", "warning", "error", "exception"}
_SHOWN = "(?:debug|info|warning|error|, )+"


def _logged(path):
    """Yield an (event, level) pair for each event that a module logs."""
    nodes = [*ast.walk(ast.parse(path.read_text()))]
    assignments = sorted(
        (node for node in nodes if isinstance(node, ast.Assign)), key=lambda node: node.lineno
    )
    for node in nodes:
        if not isinstance(node, ast.Call) or not node.args:
            continue
        name = node.args[0]
        if not isinstance(name, ast.Constant) or not _NAME.fullmatch(str(name.value)):
            continue
        for level in _levels(_resolved(node.func, assignments)):
            yield str(name.value), level


def _resolved(function, assignments):
    """Replace a variable, as in `log = logger.info if ... else ...`, with its latest value."""
    if isinstance(function, ast.Name):
        for assignment in reversed(assignments):
            is_target = ast.unparse(assignment.targets[0]) == function.id
            if is_target and assignment.lineno < function.lineno:
                return assignment.value
    return function


def _levels(function):
    """Yield the levels that a call logs at; none if it logs nothing."""
    match function:
        case ast.Attribute(attr=attr) if attr in _LEVELS:
            yield "error" if attr == "exception" else attr
        case ast.IfExp(body=one, orelse=other):
            yield from (*_levels(one), *_levels(other))
