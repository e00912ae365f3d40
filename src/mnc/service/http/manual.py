"""Serves the manual, so that the web UI's links to runbooks work offline and match the version."""

import re
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Final

import trio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from mnc.service.http.static_files import HEADERS

_PACKAGE: Final = Path(__file__).parents[2]

_HEAD: Final = (
    '<!doctype html><html lang="en"><meta charset="utf-8"><title>mnc manual</title>'
    '<meta name="viewport" content="width=device-width, initial-scale=1">'
    '<link rel="icon" href="data:,"><link rel="stylesheet" href="../page.css">'
)


async def show_page(request: Request) -> Response:
    """Return the page in the path parameter `page`, such as `problems.md`, as HTML."""
    if (path := _pages().get(request.path_params["page"])) is None:
        raise HTTPException(404)
    return HTMLResponse(await trio.to_thread.run_sync(_render, path), headers=HEADERS)


@cache
def _pages() -> dict[str, Path]:
    # hatch_build.py copies the pages into wheels.
    folder = _PACKAGE.parents[1] / "docs" if _PACKAGE.parent.name == "src" else _PACKAGE / "docs"
    return {it.name: it for it in folder.glob("*.md")}


@cache
def _render(path: Path) -> str:
    from markdown_it import MarkdownIt  # noqa: PLC0415 - most processes never need it

    markdown = MarkdownIt().enable("table")
    tokens = markdown.parse(path.read_text(encoding="utf-8"))
    for token, text in pairwise(tokens):
        token.attrs.pop("style", None)  # the content security policy forbids it
        if token.type == "heading_open":
            token.attrSet("id", re.sub(r"[^\w -]", "", text.content.lower()).replace(" ", "-"))
    return f"{_HEAD}<article>{markdown.renderer.render(tokens, markdown.options, {})}</article>"
