"""The manual's pages and their blocks of code, for the tests that follow them as written."""

import json
import re
import textwrap
from pathlib import Path

_ROOT = Path(__file__).parents[2]
_DOCS = _ROOT / "docs"
PAGES = sorted([*_ROOT.glob("*.md"), *_DOCS.rglob("*.md")])


def code_blocks(page, heading):
    """Return the blocks of code between a heading and the next one."""
    text = (_DOCS / page).read_text().partition(f"# {heading}\n")[2]
    section = re.split(r"^#+ ", text, flags=re.MULTILINE)[0]
    return [textwrap.dedent(each) for each in re.findall(r"```\w*\n(.*?) *```", section, re.DOTALL)]


def create_collection(database, heading):
    """Run the `db.createCollection` of a recipe, which is written for mongosh."""
    text = "".join(code_blocks("recipes.md", heading))
    ((name, options),) = re.findall(r'db\.createCollection\("(\w+)", (.*)\)', text)
    return database.create_collection(name, **json.loads(re.sub(r"(\w+):", r'"\1":', options)))


def settings_for_a_sink():
    """Return the variables that the guides to all sinks refer to."""
    (exports,) = code_blocks("sinks.md", "Settings for a sink")
    return dict(re.findall(r"(\w+)=(\S+)", exports))


def service_recipes(language):
    """Return the recipes for services as one program, configuration or script."""
    text = (_DOCS / "recipes.md").read_text().partition("\n## Keep an audit log\n")[0]
    return "\n".join(re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL))
