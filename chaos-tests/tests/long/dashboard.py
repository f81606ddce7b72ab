"""Clicks through the dashboard in Chromium, for dashboard.rs."""

import sys
import time

from playwright.sync_api import expect, sync_playwright

chromium, url, screenshots, scene, action = sys.argv[1:]
PATIENCE_SECONDS = 60
expect.set_options(timeout=PATIENCE_SECONDS * 1000)


def card(title):
    return page.locator("article", has=page.get_by_role("heading", name=title, exact=True))


def reload_until(locator):
    """Figures of other nodes come with a delay of some seconds."""
    end = time.monotonic() + PATIENCE_SECONDS
    while not locator.count():
        assert time.monotonic() < end, f"no {locator} in {page.inner_text('main')}"
        page.wait_for_timeout(500)
        page.reload()


def find(text):
    page.get_by_role("link", name="Search").click()
    expect(page.get_by_role("heading", name="Search")).to_be_visible()
    page.get_by_label("What").fill(text)
    page.get_by_role("button", name="Find").click()


def look(name):
    """The page fits a telephone and a desk, and has other colours in the dark."""
    backgrounds = set()
    for scheme, width in [("dark", 375), ("light", 1200)]:
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width, name
        backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
        page.screenshot(path=f"{screenshots}/{name}-{scheme}.png", full_page=True)
    assert len(backgrounds) == 2


def healthy():
    reload_until(page.get_by_text("The cluster is healthy"))
    reload_until(card("Hit rate").locator(".figure", has_text="75 %"))
    reload_until(page.get_by_role("cell", name="releases"))
    expect(page.get_by_role("group", name="Zone b").get_by_label("n2")).to_be_visible()
    page.get_by_role("link", name="Last week").click()
    expect(card("Hit rate")).to_contain_text("each bar is 1h")
    expect(card("Written").locator("rect").first).to_be_visible()
    page.get_by_text("Show the rules").click()
    expect(page.get_by_text("keep = 'forever'")).to_be_visible()
    look("overview")

    page.get_by_role("link", name="Pins").click()
    expect(card("Ref")).to_contain_text("release 4.2")
    find("base/gcc.bst")
    expect(card("Ref")).to_contain_text("Pushed by anonymous")
    page.get_by_role("link", name="Where is its blob?").click()
    expect(page.get_by_role("cell", name="owner")).to_have_count(3)
    expect(page.get_by_role("cell", name="held").first).to_be_visible()
    look("blob")
    find(action)
    expect(card("Result of an action")).to_contain_text("a hit")
    find("urn:gone")
    expect(card("Removed ref")).to_contain_text("an operator removed it")
    find("<b>")
    expect(card("Ref")).to_contain_text("urn:<b>bold</b>")
    find("nothing of the kind")
    expect(page.get_by_text("Nothing was found")).to_be_visible()


def degraded():
    reload_until(page.get_by_text("The cluster is degraded"))
    expect(page.get_by_label("n3")).to_contain_text("down")
    expect(page.get_by_label("n2")).to_contain_text("do not stop")
    # The history has outlived a restart of this node.
    expect(card("Hit rate").locator(".figure")).to_have_text("75 %")
    look("degraded")


with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=chromium).new_page()
    page.set_default_timeout(PATIENCE_SECONDS * 1000)
    requested = []
    page.on("request", lambda request: requested.append(request.url))
    page.goto(url)
    {"healthy": healthy, "degraded": degraded}[scene]()
    assert all(one.startswith(url) for one in requested), requested
