"""Serves the manual, so that the web UI's links to runbooks work offline and match the version."""

import re
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from posixpath import normpath
from typing import TYPE_CHECKING, Final

import trio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from mnc.service.http.static_files import HEADERS

if TYPE_CHECKING:
    from markdown_it.token import Token

_PACKAGE: Final = Path(__file__).parents[2]

_HEAD: Final = (
    '<!doctype html><html lang="en"><meta charset="utf-8"><title>mnc manual</title>'
    '<meta name="viewport" content="width=device-width, initial-scale=1">'
    '<link rel="icon" href="data:,"><link rel="stylesheet" href="../web_ui.css">'
)


async def show_page(request: Request) -> Response:
    """Return the page in the path parameter `page`, such as `runbooks.md`, as HTML, or an image."""
    if (path := _files().get(request.path_params["page"])) is None:
        raise HTTPException(404)
    if path.suffix == ".png":
        return Response(await trio.Path(path).read_bytes(), headers=HEADERS, media_type="image/png")
    return HTMLResponse(await trio.to_thread.run_sync(_render, path), headers=HEADERS)


@cache
def _files() -> dict[str, Path]:
    # hatch_build.py copies these files into wheels.
    folder = _PACKAGE.parents[1] / "docs" if _PACKAGE.parent.name == "src" else _PACKAGE / "docs"
    files = {it.name: it for pattern in ("*.md", "*.png") for it in folder.glob(pattern)}
    return files | {"problems.md": folder / "runbooks.md"}  # HTTP paths are a stable interface


@cache
def _render(path: Path) -> str:
    from markdown_it import MarkdownIt  # noqa: PLC0415 - most processes never need it

    markdown = MarkdownIt().enable("table")
    parsed = markdown.parse(path.read_text(encoding="utf-8"))
    tokens = [it for it in parsed if it.info != "mermaid"]  # we ship no script that draws diagrams
    for token, text in pairwise(tokens):
        token.attrs.pop("style", None)  # the content security policy forbids it
        if token.type == "heading_open":
            token.attrSet("id", re.sub(r"[^\w -]", "", text.content.lower()).replace(" ", "-"))
        if text.children:
            text.children = [*_without_source_links(text.children)]
    return f"{_HEAD}<article>{markdown.renderer.render(tokens, markdown.options, {})}</article>"


def _without_source_links(tokens: Sequence["Token"]) -> Iterator["Token"]:
    """Replace each link to a file outside the manual with its text and the file's path.

    An installed `mnc` has no examples, no clients' source code and no pages for contributors.
    """
    path = None
    for token in tokens:
        target = str(token.attrs.get("href", ""))
        if target.startswith(("../", "dev/")):
            path = normpath(f"docs/{target}").partition("#")[0]
        elif token.type == "link_close" and path:
            yield token.copy(type="text", content=f" ({path} in the repository)")
            path = None
        else:
            yield token
