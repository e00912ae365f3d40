"""The documentation site has no dead links and works offline except for its diagrams."""

import re
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tests.deploy.checkout import ROOT, output_of
from tests.support.manual import PAGES
from tests.support.missing import skip_or_fail

pytestmark = pytest.mark.slow

_LOADS = re.compile(r"""(<(script|img|link|iframe)\b[^>]*|url\(["']?|@import ["'])(https?:|//)""")
_IMPORTS = re.compile(r"""\bimport\b[^;\n]*["']((?:https?:)?//[^"']+)""")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    if not (ROOT / ".venv-site").exists():
        skip_or_fail("the packages for the site are missing; run .scripts/site once")
    folder = tmp_path_factory.mktemp("site")
    output_of(ROOT / ".scripts" / "site", folder)
    return folder


class _Handler(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        """Log nothing."""


@pytest.fixture
def url(site):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(_Handler, directory=site)) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_the_site_loads_no_external_resources_but_mermaid(site):
    """Without internet access, the pages work, and show the source of their diagrams."""
    imported = set()
    for path in site.rglob("*"):
        if path.suffix in {".html", ".css"}:
            assert not _LOADS.search(path.read_text()), path
            imported.update(_IMPORTS.findall(path.read_text()))
    (script,) = imported
    assert script.startswith("https://cdn.jsdelivr.net/npm/mermaid@")


def test_each_diagram_is_handed_to_mermaid(site):
    in_manual = sum(page.read_text().count("```mermaid\n") for page in PAGES)
    pages = (site / page.relative_to(ROOT).with_suffix(".html") for page in PAGES)
    on_site = sum(page.read_text().count('class="mermaid"') for page in pages)
    assert on_site == in_manual > 0


def test_the_site_search_finds_the_pages_that_mention_a_setting(url, open_tab):
    """The search runs in JavaScript, so the test uses a real browser."""
    tab = open_tab(f"{url}/search.html?q=MONGO_PIPELINE")
    for page in ("Settings", "Filters"):
        tab.sees(page, within="#search-results")


def test_the_sidebar_lists_every_documentation_page(url, open_tab):
    tab = open_tab(f"{url}/")
    assert len(tab.texts(".sidebar-tree a")) == len(PAGES) - 1
    groups = [text.lower() for text in tab.texts(".sidebar-tree .caption")]
    assert groups == [
        "start",
        "publish",
        "consume",
        "use cases",
        "operate",
        "fix",
        "reference",
        "for contributors",
    ]
