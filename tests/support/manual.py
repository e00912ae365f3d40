"""The manual's pages and their blocks of code, for the tests that follow them as written."""

import json
import re
import textwrap
from pathlib import Path

_ROOT = Path(__file__).parents[2]
_DOCS = _ROOT / "docs"
PAGES = sorted([*_ROOT.glob("*.md"), *_DOCS.rglob("*.md")])


def page_text(page):
    return (_DOCS / page).read_text()


def section(page, heading):
    """Return the text between a heading, which the page must have once, and the next heading."""
    parts = re.split(rf"^#+ {re.escape(heading)}\n", page_text(page), flags=re.MULTILINE)
    assert len(parts) == 2, f"{page} has {len(parts) - 1} headings {heading!r}"
    # A comment in a block of code looks like a heading.
    return re.match(r"(?:```.*?```|(?!^#+ ).)*", parts[1], re.DOTALL | re.MULTILINE)[0]


def code_blocks(page, heading):
    """Return the blocks of code in a section, which must have at least one."""
    blocks = re.findall(r"```\w*\n(.*?) *```", section(page, heading), re.DOTALL)
    assert blocks, f"{page} has no code under {heading!r}"
    return [textwrap.dedent(each) for each in blocks]


def create_collection(database, page, heading):
    """Run the `db.createCollection` of a recipe, which is written for mongosh."""
    text = "".join(code_blocks(page, heading))
    ((name, options),) = re.findall(r'db\.createCollection\("(\w+)", (.*)\)', text)
    return database.create_collection(name, **json.loads(re.sub(r"(\w+):", r'"\1":', options)))


def settings_for_a_sink():
    """Return the variables that the guides to all sinks refer to."""
    (exports,) = code_blocks("search-index.md", "Settings for a sink")
    return dict(re.findall(r"(\w+)=(\S+)", exports))


def service_recipes(language):
    """Return the recipes for services as one program, configuration or script."""
    return "\n".join(re.findall(rf"```{language}\n(.*?)```", page_text("recipes.md"), re.DOTALL))


def permissions_block(program):
    """Return the NATS permissions under the heading "Permissions of `program`"."""
    (block,) = code_blocks("permissions.md", f"Permissions of {program}")
    return block


def all_connector_permissions():
    """Return the connector's block and the block for other features, with their indentation."""
    of_features = section("permissions.md", "Permissions for other features").split("```")[1]
    return permissions_block("the connector") + of_features
