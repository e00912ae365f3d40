"""Serves the web UI's HTML, CSS and JavaScript from the folder `static`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from starlette.responses import Response

_FILES: Final = Path(__file__).with_name("static")

ASSETS: Final = ("web_ui.css", "web_ui.js", "actions.js", "dom.js", "events.js", "text.js")
"""The files that web_ui.html loads."""

_MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}

HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
}


def static_file(name: str) -> Response:
    """Return web_ui.html or one of the ASSETS. `name` must never come from a request."""
    path = _FILES / name
    return Response(path.read_bytes(), headers=HEADERS, media_type=_MEDIA_TYPES[path.suffix])
