"""Clicks through the pages of the client port in Chromium, for browser.rs."""

import re
import tarfile
from pathlib import Path

from pages import arguments, look, new_page, reload_until
from playwright.sync_api import expect

url, scene, token = arguments
HOSTILE_FILE = "<img src=x onerror=alert(1)>.html"


def click(*names):
    for name in names:
        with page.expect_navigation():
            page.get_by_role("link", name=name, exact=True).first.click()


def press(name):
    with page.expect_navigation():
        page.get_by_role("button", name=name).click()


def shows(*texts):
    for text in texts:
        expect(page.get_by_role("main")).to_contain_text(text)


def row(text):
    return page.get_by_role("row").filter(has_text=text)


def follow(locator):
    with page.expect_navigation():
        locator.get_by_role("link").first.click()


def download(name):
    before = page.url
    with page.expect_download() as started:
        page.get_by_role("link", name=name, exact=True).click()
    assert page.url == before
    return Path(started.value.path())


def newest_artifact(element):
    click("Artifacts", "os", element)
    follow(page.get_by_role("row").nth(1))


def artifacts():
    look(page, "projects")
    click("os")
    look(page, "project")
    click("image")
    expect(row("succeeded")).to_have_count(2)
    expect(row("weak")).to_have_count(1)
    look(page, "element")
    follow(row("pinned").last)
    shows("Pinned as 2026.12")

    newest_artifact("image")
    reload_until(page, row("usr/").filter(has_text="401 files"))
    shows("the rule newest", "by anonymous")
    look(page, "artifact")
    with tarfile.open(download("Download as tar")) as archive:
        assert archive.extractfile("etc/os-release").read() == b"NAME=os\n"
        assert archive.getmember("bin/sh").linkname == "busybox"
    click("usr/", "share/", "locale/")
    look(page, "files")

    newest_artifact("image")
    click("tools/curl.bst")
    expect(page.get_by_role("region", name="Build log")).to_contain_text("\nwarning <script>")
    assert download(HOSTILE_FILE).read_text() == "<script>alert(1)</script>\n"
    assert b"\x1b[31m" in download("Download build log").read_bytes()
    look(page, "hostile")

    newest_artifact("broken")
    shows("failed", "undefined reference to main")
    look(page, "failed")


def rebuilds():
    newest_artifact("image")
    click("Why did this rebuild?")
    shows("libs/zlib.bst through tools/curl.bst")
    expect(row("cflags")).to_contain_text("-O2-O3")
    expect(row("usr/bin/curl")).to_contain_text("changed")
    look(page, "compare")
    click("Artifacts", "os", "libs-zlib")
    press("Compare")
    shows("cflags", "usr/lib/libz.so.1")

    click("Artifacts", "os", "Not reproducible")
    expect(row("Differences")).to_have_count(1)
    click("Differences")
    shows("the same strong key gave different files", "build-id")
    look(page, "not-reproducible")


def build(text):
    click("Builds")
    page.get_by_label("Filter").fill(text)
    press("Filter")
    follow(page.get_by_role("row").nth(1))


def builds():
    click("Builds")
    look(page, "builds")
    follow(page.get_by_role("row").nth(2))
    expect(row("os/broken")).to_contain_text("an operator removed it")
    shows("Hits (1)", "with BuildStream: os")
    look(page, "build-bst")

    build("8000-000000000000")
    shows("bazel 9", "Misses (61)", "Pushes (61)")
    expect(row("never pushed")).to_have_count(50)
    click("Next")
    expect(row("never pushed")).to_have_count(11)
    look(page, "build-bazel")
    build("8000-000000000001")
    shows("100 %")
    click("Hits (61)")
    if not row("Docs //:manual").count():
        click("Next")
    follow(row("Docs //:manual"))
    expect(page.get_by_role("region", name="Standard output")).to_have_text("1 page written")
    expect(page.get_by_role("region", name="Standard error")).to_have_text("warning: no title")
    look(page, "action")
    with tarfile.open(download("Download as tar")) as archive:
        assert archive.getnames()[-1].endswith("/bin/docs/api/index.html")
    follow(row("bin/docs/"))
    click("api/")
    assert download("index.html").read_text() == "<script>alert(1)</script>\n"


def space():
    click("Space")
    reload_until(page, row("os"))
    click("Element")
    # All files of os/src are also in the image.
    expect(row("os/src").get_by_role("cell").nth(1)).to_contain_text("MiB")
    expect(row("os/src").get_by_role("cell").nth(2)).not_to_contain_text("MiB")
    look(page, "space")
    for table, name in [("Growth", "os/image"), ("Part", "logs"), ("Identity", "anonymous")]:
        click(table)
        expect(row(name)).to_be_visible()
    click("Pin", "2026.12")
    shows("os/image")
    click("Releases")
    reload_until(page, row("2026.12").filter(has_text="MiB"))
    look(page, "releases")


def connect_by_keyboard():
    click("Connect")
    shows(f"url: {url}")
    for key in ["Tab", "Enter", "Tab", "b", "a", "z", "Tab", "ArrowDown", "Tab"]:
        page.keyboard.press(key)
    page.keyboard.type("main")
    with page.expect_navigation():
        page.keyboard.press("Enter")
    shows(f"--remote_cache={url.replace('http', 'grpc')}", "--remote_instance_name=main")
    shows("--remote_upload_local_results=true")
    look(page, "connect")


def open_cluster():
    for part in [artifacts, rebuilds, builds, space, connect_by_keyboard]:
        part()


def log_in(token):
    page.get_by_label("Token").fill(token)
    press("Log in")


def restricted():
    reload_until(page, page.get_by_role("heading", name="Log in"))
    look(page, "login")
    log_in("wrong")
    expect(page.get_by_role("alert")).to_contain_text("token")
    log_in(token)
    # The home page has the project and the two builds of the token's instance, and no others.
    started = re.compile("UTC$")
    links = page.get_by_role("main").get_by_role("link")
    expect(links).to_have_text(["firmware", "All builds", started, started])
    click("firmware", "base")
    follow(row("succeeded"))
    assert download("Download as tar").stat().st_size > 1 << 20
    click("Builds")
    expect(row("partner")).to_have_count(page.get_by_role("row").count() - 1)
    follow(row("rejected"))
    shows("UNAUTHENTICATED")
    look(page, "rejected")
    click("Space")
    reload_until(page, row("firmware"))
    expect(page.get_by_role("row")).to_have_count(2)
    page.goto(f"{url}/ui/element?instance=&name=os/image")
    shows("token:contractor may not pull")
    # The cookie is not a credential for the cache itself.
    assert page.request.get(f"{url}/partner/cas/{'0' * 64}").status == 401
    press("Log out")
    expect(page.get_by_role("heading", name="Log in")).to_be_visible()


with new_page(url) as page:
    page.goto(url)
    {"open": open_cluster, "restricted": restricted}[scene]()
