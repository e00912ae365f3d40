"""Sphinx's settings for the documentation site, which `.scripts/site` builds.

The site consists of the manual's Markdown files, unchanged. The README's section "Manual"
determines the groups and the order of the menu.
"""

from __future__ import annotations

import re
from typing import Any

from sphinx.application import Sphinx

project = "mnc"
html_title = "mnc"
copyright = "the authors of mnc"  # noqa: A001 - Sphinx's name

extensions = ["myst_parser"]
include_patterns = ["*.md", "docs/*.md"]
exclude_patterns = [".*"]  # or Sphinx would look through .venv
root_doc = "README"
myst_heading_anchors = 4  # links lead to headings, as on GitHub

html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["tables.css"]
html_copy_source = False
html_show_sphinx = False
html_use_index = False


def _add_menu(_app: Sphinx, page: str, source: list[str]) -> None:
    if page != root_doc:
        return
    manual = source[0].partition("\n## Manual\n")[2].partition("\n## ")[0]
    for group in manual.split("\n### ")[1:]:
        caption = ":caption: " + group.partition("\n")[0]
        pages = re.findall(r"\]\(([\w/-]+)\.md\)", group)
        source[0] += "\n".join(["\n```{toctree}", ":hidden:", caption, "", *pages, "```\n"])


def setup(app: Sphinx) -> dict[str, Any]:
    """Register the hook that adds the menu."""
    app.connect("source-read", _add_menu)
    return {"parallel_read_safe": True}
