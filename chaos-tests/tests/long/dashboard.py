"""Clicks through the dashboard in Chromium, for dashboard.rs."""

from pages import arguments, look, new_page, reload_until
from playwright.sync_api import expect

url, scene, action = arguments


def card(title):
    return page.locator("article", has=page.get_by_role("heading", name=title, exact=True))


def find(text):
    page.get_by_role("link", name="Search").click()
    expect(page.get_by_role("heading", name="Search")).to_be_visible()
    page.get_by_label("Search text").fill(text)
    page.get_by_role("button", name="Find").click()


def healthy():
    reload_until(page, page.get_by_text("The cluster is healthy"))
    reload_until(page, card("Hit rate").locator(".figure", has_text="75 %"))
    reload_until(page, page.get_by_role("cell", name="releases"))
    expect(page.get_by_role("group", name="Zone b").get_by_label("n2")).to_be_visible()
    page.get_by_role("link", name="Last week").click()
    expect(card("Hit rate")).to_contain_text("each bar is 1h")
    expect(card("Hit rate").locator(".axis.y")).to_contain_text("100 %")
    expect(card("Written").locator("rect").first).to_be_visible()
    page.get_by_text("Show the rules").click()
    expect(page.get_by_text("keep = 'forever'")).to_be_visible()
    look(page, "overview")

    page.get_by_role("link", name="Search").click()
    page.get_by_role("link", name="Pins").click()
    expect(card("Ref")).to_contain_text("release 4.2")
    find("base/gcc.bst")
    expect(card("Ref")).to_contain_text("Pushed by anonymous")
    page.get_by_role("link", name="Where is its blob?").click()
    expect(page.get_by_role("cell", name="owner")).to_have_count(3)
    expect(page.get_by_role("cell", name="held").first).to_be_visible()
    look(page, "blob")
    find(action)
    expect(card("Result of an action")).to_contain_text("a hit")
    find("urn:gone")
    expect(card("Removed ref")).to_contain_text("an operator removed it")
    find("<b>")
    expect(card("Ref")).to_contain_text("urn:<b>bold</b>")
    find("nothing of the kind")
    expect(page.get_by_text("Nothing was found")).to_be_visible()


def degraded():
    reload_until(page, page.get_by_text("The cluster is degraded"))
    expect(page.get_by_label("n3")).to_contain_text("down")
    expect(page.get_by_label("n2")).to_contain_text("do not stop")
    # The history has outlived a restart of this node.
    expect(card("Hit rate").locator(".figure")).to_have_text("75 %")
    look(page, "degraded")


with new_page(url) as page:
    page.goto(url)
    {"healthy": healthy, "degraded": degraded}[scene]()
