"""Browser test helpers. A script's first arguments are Chromium and a screenshot directory."""

import sys
import time
from contextlib import contextmanager

from playwright.sync_api import expect, sync_playwright

chromium, screenshots, *arguments = sys.argv[1:]
TIMEOUT_SECONDS = 60
expect.set_options(timeout=TIMEOUT_SECONDS * 1000)


@contextmanager
def new_page(*origins):
    """Yields a page, and fails if it opens a dialog or loads anything from other origins."""
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium).new_page()
        page.set_default_timeout(TIMEOUT_SECONDS * 1000)
        requested, dialogs = [], []
        page.on("request", lambda request: requested.append(request.url))
        page.on("dialog", lambda dialog: (dialogs.append(dialog.message), dialog.dismiss()))
        yield page
        assert all(one.startswith(origins) for one in requested), requested
        assert not dialogs, dialogs


def reload_until(page, locator):
    """Reloads until the locator matches. Counts and other nodes' figures lag by seconds."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while not locator.count():
        assert time.monotonic() < end, f"no {locator} in {page.inner_text('main')}"
        page.wait_for_timeout(500)
        page.reload()


def look(page, name):
    """Takes screenshots, and checks that the page fits a phone and a desktop and has dark mode."""
    assert not page.locator("script, img").count(), name
    backgrounds = set()
    for scheme, width in [("dark", 375), ("light", 1200)]:
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 800})
        page.screenshot(path=f"{screenshots}/{name}-{scheme}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, name
        backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
    assert len(backgrounds) == 2
