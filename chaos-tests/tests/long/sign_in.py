"""Signs in with a browser and from a terminal. sign_in.rs starts the provider and the nodes."""

import subprocess
from pathlib import Path
from urllib.parse import parse_qsl, urlencode

from pages import arguments, look, new_page
from playwright.sync_api import expect

provider, url, other_node, weir, home = arguments


def authenticate(page, account):
    page.fill("[name=login]", account)
    page.fill("[name=password]", "any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


def begin(page, query="", **changes):
    """Opens the provider's page with some parameters altered."""
    page.context.clear_cookies()
    location = page.request.get(f"{url}/ui/signin{query}", max_redirects=0).headers["location"]
    address, _, query = location.partition("?")
    page.goto(f"{address}?{urlencode(dict(parse_qsl(query)) | changes)}")


def is_signed_in(page):
    return any(cookie["name"] == "weir_token" for cookie in page.context.cookies())


def start_login():
    """Starts `weir login` on a node other than the browser's. Returns the process and link."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    login = subprocess.Popen([weir, "login", other_node], env={"HOME": home}, text=True, **pipes)
    return login, next(line.strip() for line in login.stdout if provider in line)


def in_a_browser(page):
    page.goto(f"{url}/ui/releases?instance=main")
    look(page, "login")
    page.get_by_role("link", name="Sign in with staff").click()
    authenticate(page, "developer")
    expect(page.locator("nav")).to_contain_text("developer@example.com")
    assert page.url == f"{url}/ui/releases?instance=main", page.url
    page.goto(other_node.replace("127.0.0.1", "localhost") + "/ui/")
    page.get_by_role("button", name="Log out").click()
    expect(page.locator("h1")).to_have_text("Log in")
    assert not is_signed_in(page)


def with_wrong_responses(page):
    for account, changes, reason in [
        ("developer", {"state": "wrong"}, "another attempt"),
        ("developer", {"nonce": "wrong"}, "wrong nonce"),
        ("developer", {"code_challenge": "w" * 43}, "did not accept the code"),
        ("developer", {"client_id": "other"}, "did not accept the code"),
        ("other-audience", {}, "another audience"),
        ("stranger", {}, "no access rule lets person:staff:stranger sign in"),
    ]:
        begin(page, **changes)
        authenticate(page, account)
        expect(page.get_by_role("alert")).to_contain_text(reason)
        assert not is_signed_in(page), reason
    look(page, "rejected")


def with_wrong_return_addresses(page):
    begin(page, redirect_uri=f"{other_node}/ui/callback")
    expect(page.locator("body")).to_contain_text("invalid_redirect_uri")
    forged = page.request.get(f"{url}/ui/signin", headers={"host": "forged"}, max_redirects=0)
    assert "forged" not in forged.headers["location"]
    for target in [provider, provider.removeprefix("http:"), "../status"]:
        begin(page, "?" + urlencode({"next": target}))
        authenticate(page, "developer")
        expect(page.locator("nav")).to_contain_text("developer@example.com")
        assert page.url == f"{url}/ui/", page.url


def in_a_terminal(page):
    (login, link), (other, _) = start_login(), start_login()
    page.context.clear_cookies()
    page.goto(link)
    authenticate(page, "developer")
    code = page.locator("#code").inner_text()
    look(page, "code")
    assert not is_signed_in(page)
    assert "another attempt" in other.communicate(code)[0] and other.returncode == 1
    assert "Signed in as developer@example.com" in login.communicate(f" {code}\r\n")[0]
    token = Path(home, ".config/weir/token")
    assert token.stat().st_mode & 0o777 == 0o600
    printed = subprocess.check_output([weir, "whoami", other_node, "--token-file", token])
    assert b"person:staff:developer may pull" in printed, printed


with new_page(provider, "http://localhost:") as page:
    in_a_browser(page)
    with_wrong_responses(page)
    with_wrong_return_addresses(page)
    in_a_terminal(page)
