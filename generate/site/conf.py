"""Sphinx's settings for the documentation site, which `.scripts/site` builds.

The site consists of the manual's Markdown files, unchanged. The manual's index
determines the groups and the order of the menu.
"""

from __future__ import annotations

import re
from pathlib import Path
from posixpath import normpath
from typing import Any

from sphinx.application import Sphinx

project = "mnc"
html_title = "mnc"
copyright = "the authors of mnc"  # noqa: A001 - Sphinx's name

extensions = ["myst_parser", "sphinxcontrib.mermaid"]
include_patterns = ["*.md", "docs/*.md", "docs/dev/*.md"]
exclude_patterns = [".*"]  # or Sphinx would look through .venv
root_doc = "README"
myst_heading_anchors = 4  # links lead to headings, as on GitHub
myst_fence_as_directive = ["mermaid"]

mermaid_version = "11.17.2"  # the reader's browser loads it from a CDN
mermaid_height = "auto"
mermaid_fullscreen = False

html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["tables.css"]
html_copy_source = False
html_show_sphinx = False
html_use_index = False

_INDEX = "docs/index"


def _add_menu(app: Sphinx, page: str, source: list[str]) -> None:
    index = (Path(app.srcdir) / f"{_INDEX}.md").read_text()
    if page == root_doc:
        source[0] += _toctree([_INDEX])
        for group in index.split("\n## ")[1:]:
            source[0] += _toctree(_listed_in(group), ":caption: " + group.partition("\n")[0])


def _listed_in(text: str) -> list[str]:
    return [normpath(f"docs/{it}") for it in re.findall(r"\]\(([\w./-]+)\.md\)", text)]


def _toctree(pages: list[str], *options: str) -> str:
    return "\n".join(["\n```{toctree}", ":hidden:", *options, "", *pages, "```\n"])


def setup(app: Sphinx) -> dict[str, Any]:
    """Register the hook that adds the menu."""
    app.connect("source-read", _add_menu)
    return {"parallel_read_safe": True}
