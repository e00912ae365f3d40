"""The manual that an instance serves, for the web UI's links to runbooks."""

import re
from html import unescape
from urllib.parse import urldefrag, urljoin

import httpx
import pytest
from tests.stage.service.http.serving import start_server
from tests.support.http_client import HTTP_OPTIONS
from tests.support.manual import page_text

from mnc.problems import Kind


@pytest.mark.slow
async def test_every_link_and_image_that_a_runbook_leads_to_is_served(nursery):
    """Follows all relative links, and checks that their headings exist."""
    home = f"http://127.0.0.1:{await start_server(nursery)}/"
    links = [home + it for it in ("docs/index.md", *(kind.runbook for kind in Kind))]
    answers, dead = {}, set()
    async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
        while links:
            page, heading = urldefrag(link := links.pop())
            if page not in answers:
                answers[page] = await client.get(page)
                targets = re.findall(r'<\w+ [^>]*(?:href|src)="([^"]+)"', answers[page].text)
                found = (urljoin(page, unescape(it)) for it in targets)
                links += (it for it in found if it.startswith(home))
            if answers[page].is_error or (heading and f'id="{heading}"' not in answers[page].text):
                dead.add(link)
        assert (await client.get(f"{home}docs/..%2FREADME.md")).status_code == 404
    assert dead == set()
    assert answers[f"{home}docs/web-ui.png"].headers["content-type"] == "image/png"
    assert "Changelog (CHANGELOG.md in the repository)" in answers[f"{home}docs/index.md"].text


async def _get_pages(nursery, *names):
    home = f"http://127.0.0.1:{await start_server(nursery)}/docs"
    async with httpx.AsyncClient(**HTTP_OPTIONS) as client:
        return [(await client.get(f"{home}/{name}")).raise_for_status().text for name in names]


async def test_the_path_of_the_former_page_about_problems_shows_the_runbooks(nursery):
    """The path is part of the public interface, although the page has another name."""
    problems, runbooks = await _get_pages(nursery, "problems.md", "runbooks.md")
    assert '<h1 id="runbooks">' in problems
    assert problems == runbooks


async def test_diagrams_are_left_out_and_other_blocks_stay(nursery):
    """Without Mermaid, a reader would see a diagram's source."""
    assert "```mermaid\nflowchart" in page_text("concepts.md")
    (page,) = await _get_pages(nursery, "concepts.md")
    assert "flowchart" not in page
    assert '<code class="language-text">' in page
