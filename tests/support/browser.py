"""A real browser, in a thread of its own, because its event loop would disturb trio's."""

import asyncio
import threading
from contextlib import contextmanager

import pytest
from tests.support.missing import require_program
from tests.support.waiting import HANG_S

_ONLY_THIS_MACHINE = "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1"
_TIMEOUT_S = 60.0
"""On a busy machine, Chromium takes half a minute to start."""

_PATIENCE_MS = 8000
_VISIBLE = {"use_inner_text": True, "ignore_case": True, "timeout": _PATIENCE_MS}


class Chromium:
    def __init__(self, program):
        # Not asyncio.new_event_loop: trio-asyncio replaces it.
        self._loop = asyncio.SelectorEventLoop()
        self._program = program
        self._idle = []
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def do(self, action):
        return asyncio.run_coroutine_threadsafe(action, self._loop).result(_TIMEOUT_S)

    @contextmanager
    def running(self):
        self._thread.start()
        self.do(self._start())
        try:
            yield self
        finally:
            self.do(self._stop())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _start(self):
        from playwright.async_api import async_playwright, expect  # noqa: PLC0415

        self.expect = expect
        self._playwright = await async_playwright().start()
        self._browser = await self._playwright.chromium.launch(
            executable_path=self._program, args=[_ONLY_THIS_MACHINE]
        )

    async def _stop(self):
        await self._browser.close()
        await self._playwright.stop()

    async def new_page(self, **options):
        """Open a page that shares no state with other pages."""
        if not options and self._idle:
            return self._idle.pop()
        context = await self._browser.new_context(**{"timezone_id": "UTC", **options})
        await context.clock.install()
        return await context.new_page()

    async def close_page(self, page, *, keep):
        """Close a page, or keep it for the next test, because opening one takes half a second."""
        if self._idle or not keep:
            await page.context.close()
            return
        await page.goto("about:blank")
        await page.context.clear_cookies()
        self._idle.append(page)


class Tab:
    """An open page, whose methods wait for their target. `close` checks that it had no error."""

    def __init__(self, chromium, url, **options):
        self._chromium, self._do = chromium, chromium.do
        self._is_plain = not options
        self.errors = []
        self._page = self._do(self._open(url, options))

    async def _open(self, url, options):
        page = await self._chromium.new_page(**options)
        page.set_default_timeout(_PATIENCE_MS)
        page.set_default_navigation_timeout(HANG_S * 1000)
        page.on("pageerror", self._note_error)
        page.on("console", self._note)
        await page.goto(url)
        return page

    def _note_error(self, error):
        self.errors.append(str(error))

    def _note(self, message):
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.errors.append(message.text)

    def sees(self, text, *, within="body"):
        """Wait until `text` is visible within this selector, ignoring case."""
        part = self._chromium.expect(self._page.locator(within))
        self._do(part.to_contain_text(text, **_VISIBLE))

    def misses(self, text, *, within="body"):
        part = self._chromium.expect(self._page.locator(within))
        self._do(part.not_to_contain_text(text, **_VISIBLE))

    def texts(self, selector):
        return self._do(self._page.locator(selector).all_inner_texts())

    def overflowing(self, selector):
        """Return the texts of the elements whose content is wider than they are."""
        script = "all => all.filter(it => it.scrollWidth > it.clientWidth).map(it => it.innerText)"
        return self._do(self._page.locator(selector).evaluate_all(script))

    def wrapped(self, selector):
        """Return the texts of the elements that take more than one line."""
        script = """all => all.filter(it => {
            const range = new Range();
            range.selectNodeContents(it);
            return range.getClientRects().length > 1;
        }).map(it => it.innerText)"""
        return self._do(self._page.locator(selector).evaluate_all(script))

    def answer_next_dialog(self, *, is_accepted):
        """Answer the next call of `confirm`; return a list that gets its question."""
        questions = []

        async def answer(dialog):
            questions.append(dialog.message)
            await (dialog.accept() if is_accepted else dialog.dismiss())

        async def listen():
            self._page.once("dialog", answer)

        self._do(listen())
        return questions

    def click(self, name):
        self._do(self._page.get_by_role("button", name=name, exact=True).click())

    def double_click(self, name):
        """Click twice, at the speed of a person: the first click's request has time to return."""

        async def click_twice():
            await self._page.get_by_role("button", name=name, exact=True).click()
            await asyncio.sleep(0.2)
            await self._page.mouse.down(click_count=2)
            await self._page.mouse.up(click_count=2)

        self._do(click_twice())

    def resize(self, width, height):
        self._is_plain = False
        self._do(self._page.set_viewport_size({"width": width, "height": height}))

    def widths(self, selector):
        script = "all => all.map(it => it.offsetWidth)"
        return self._do(self._page.locator(selector).evaluate_all(script))

    def cut_off(self, selector):
        """Return the texts of the elements whose content is wider or higher than they are."""
        script = """all => all.filter(
            it => it.scrollWidth > it.clientWidth || it.scrollHeight > it.clientHeight
        ).map(it => it.innerText)"""
        return self._do(self._page.locator(selector).evaluate_all(script))

    def is_dimmed(self, selector):
        script = "it => getComputedStyle(it).opacity < 1"
        return self._do(self._page.locator(selector).evaluate(script))

    def check(self, label, *, is_checked):
        self._do(self._page.get_by_label(label, exact=True).set_checked(is_checked))

    def go(self, url):
        """Load another page, with the same cookies."""
        self._do(self._page.goto(url))

    def address(self):
        return self._do(self._page.evaluate("location.href"))

    def cookies(self):
        return {it["name"]: it["value"] for it in self._do(self._page.context.cookies())}

    def title(self):
        return self._do(self._page.title())

    def select(self, selector):
        self._do(self._page.locator(selector).first.select_text())

    def selection(self):
        return self._do(self._page.evaluate("String(getSelection())"))

    def set_hidden(self, *, is_hidden):
        """Tell the page that its tab is hidden or visible. A headless browser never hides one."""
        script = """value => {
            Object.defineProperty(document, "hidden", { value, configurable: true });
            document.dispatchEvent(new Event("visibilitychange"));
        }"""
        self._do(self._page.evaluate(script, is_hidden))

    def covered(self, selector):
        """Return the texts of the elements that can't be clicked without scrolling."""
        script = """all => all.filter(it => {
            const { left, right, top, bottom } = it.getBoundingClientRect();
            const isHit = y => it.contains(document.elementFromPoint((left + right) / 2, y));
            return !(isHit(top + 1) && isHit(bottom - 1));
        }).map(it => it.innerText)"""
        return self._do(self._page.locator(selector).evaluate_all(script))

    def text_boxes(self, selector):
        """Return the `left`, `right`, `top` and `bottom` of each element's text, in pixels."""
        script = """all => all.map(it => {
            const range = new Range();
            range.selectNodeContents(it);
            return range.getBoundingClientRect().toJSON();
        })"""
        return self._do(self._page.locator(selector).evaluate_all(script))

    def skip(self, seconds):
        """Advance the page's clock, so that its timers fire soon."""
        self._do(self._page.clock.fast_forward(int(seconds * 1000)))

    def poll(self):
        """Make the web UI poll now, and wait for the response."""

        async def poll():
            async with self._page.expect_response(lambda it: "page.json" in it.url):
                await self._page.clock.fast_forward(2000)

        self._do(poll())

    def focus(self, name):
        self._do(self._page.get_by_role("button", name=name, exact=True).focus())

    def press(self, key):
        self._do(self._page.keyboard.press(key))

    def focused(self):
        """Return the text of the element that has the keyboard's focus; None if none has it."""
        return self._do(self._page.evaluate("document.querySelector(':focus')?.innerText"))

    def disabled(self):
        """Return the names of the visible buttons that are disabled."""
        return self._do(self._page.get_by_role("button", disabled=True).all_inner_texts())

    def smaller_than(self, pixels, selector):
        """Return the texts of the visible elements that are narrower or lower than `pixels`."""
        script = """(all, pixels) => all.filter(
            it => it.checkVisibility() && Math.min(it.offsetWidth, it.offsetHeight) < pixels
        ).map(it => it.innerText)"""
        return self._do(self._page.locator(selector).evaluate_all(script, pixels))

    def count(self, selector):
        """Count the elements that match a selector, which may be newer than Playwright's."""
        return self._do(self._page.evaluate("it => document.querySelectorAll(it).length", selector))

    def clear_cookies(self):
        self._do(self._page.context.clear_cookies())

    def toggle_details(self):
        self._do(self._page.locator("summary").first.click())

    def fill(self, label, text):
        self._do(self._page.get_by_label(label).fill(text))

    def screenshot(self, path):
        self._do(self._page.screenshot(path=path))

    def close(self):
        self._do(self._close())
        assert self.errors == []

    async def _close(self):
        self._page.remove_listener("pageerror", self._note_error)
        self._page.remove_listener("console", self._note)
        await self._chromium.close_page(self._page, keep=self._is_plain)


@pytest.fixture(scope="module")  # an idle one would use CPU during all later tests
def browser():
    program = require_program("chromium")
    with Chromium(program).running() as chromium:
        yield chromium


@pytest.fixture
def open_tab(browser):
    tabs = []

    def open_one(url, **options):
        tabs.append(Tab(browser, url, **options))
        return tabs[-1]

    yield open_one
    for tab in tabs:
        tab.close()
