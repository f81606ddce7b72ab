//! Identifies the viewer of a page, and handles login and logout.
//!
//! The cookie holds the token in [sealed](weir_auth::access::Sessions) form. Only the read-only
//! pages below `/ui/` open it, so it authorises nothing else.

use axum::{
    body::{Body, to_bytes},
    response::{IntoResponse, Redirect, Response},
};
use headers::{Cookie, HeaderMapExt, Origin};
use http::{
    Method, StatusCode,
    header::{AUTHORIZATION, HOST, ORIGIN, SET_COOKIE},
    request::Parts,
    uri::Authority,
};
use maud::{Html, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use url::form_urlencoded;
use weir_auth::access::{AccessSource, Identity};
use weir_listener::listen::caller::Connection;

use super::{Failure, Visit, layout::Page, link::Link, sign_in};

const COOKIE: &str = "weir_token";
const COOKIE_SECONDS: u32 = 7 * 86_400;
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Maximum size of the login cookie's value. Browsers drop cookies of more than 4,096 bytes.
const MAX_COOKIE_BYTES: usize = 4_000;
const MAX_FORM_BYTES: usize = 32 << 10;

/// Returns the connection of a request. Its identity comes from the login cookie unless the request
/// has other credentials.
pub fn viewer(head: &Parts) -> Option<Connection> {
    let mut viewer = head.extensions.get::<Connection>()?.clone();
    if let Some((token, access)) = token(head).zip(viewer.access.as_ref()) {
        viewer.identity = access.rules.identify_token(&viewer.identity, Some(&token));
    }
    Some(viewer)
}

pub fn token(head: &Parts) -> Option<String> {
    let cookie =
        cookie_value(head, COOKIE).filter(|_| !head.headers.contains_key(AUTHORIZATION))?;
    let access = head.extensions.get::<Connection>()?.access.as_ref()?;
    access.sessions.open(&cookie)
}

pub(super) fn cookie_value(head: &Parts, name: &str) -> Option<String> {
    let cookies = head.headers.typed_get::<Cookie>()?;
    Some(
        percent_decode_str(cookies.get(name)?)
            .decode_utf8_lossy()
            .into_owned(),
    )
}

/// Identifies a viewer again whose token is unknown, since they may have just signed in at another
/// node.
pub(super) async fn wait_for_token(viewer: &mut Connection, head: &Parts, source: &AccessSource) {
    if let (Identity::Rejected(_), Some(token)) = (&viewer.identity, token(head))
        && viewer
            .access
            .as_ref()
            .is_some_and(|access| access.rules.login().is_some())
        && let Some(access) = source.with_token(&token).await
    {
        viewer.identity = access.rules.identify_token(&viewer.identity, Some(&token));
    }
}

/// Returns the host and port that the browser used to reach this node.
pub(super) fn authority(head: &Parts) -> Option<Authority> {
    let host = head
        .headers
        .get(HOST)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    host.or_else(|| head.uri.authority().cloned())
}

pub(super) fn login_page(visit: &Visit<'_>) -> Page {
    Page::new("Log in", html! { h1 { "Log in" } (login_form(visit)) })
}

/// Renders the login form. After the login, the browser returns to the page that showed the form.
pub(super) fn login_form(visit: &Visit<'_>) -> Html {
    let returns = visit.head.method == Method::GET
        && !matches!(visit.page(), "login" | "download" | "signin" | "callback");
    let next = if returns { visit.here() } else { Link::to("") };
    html! {
        (sign_in::link(visit, &next).unwrap_or_default())
        form method="post" action="login" {
            @if returns {
                input type="hidden" name="page" value=(visit.page());
                input type="hidden" name="query" value=[visit.head.uri.query()];
            }
            input type="password" name="token" aria-label="Token" placeholder="Token" required autofocus;
            button { "Log in" }
        }
        p.note { "Use any token with permission to pull. These pages are read-only." }
        @if !visit.viewer.is_secure && !visit.viewer.is_https() {
            p.problem { "This connection is not encrypted: others on the network can read the token." }
        }
    }
}

pub(super) async fn log_in(visit: &Visit<'_>, body: Body) -> Result<Response, Failure> {
    check_origin(visit.head)?;
    let form = to_bytes(body, MAX_FORM_BYTES)
        .await
        .map_err(Failure::invalid)?;
    let field = |name| {
        let found = form_urlencoded::parse(&form).find(|(known, _)| known == name);
        found.map(|(_, value)| value).unwrap_or_default()
    };
    let token = field("token");
    let page = field("page");
    let token = token.trim().trim_start_matches("Bearer ");
    let access = visit.viewer.access.as_ref();
    let access = access.ok_or_else(|| Failure::unavailable("this node is starting; try again"))?;
    let rejected = |reason: &str| Err(Failure::new(StatusCode::FORBIDDEN, reason));
    match access
        .rules
        .identify_token(&Identity::Anonymous, Some(token))
    {
        Identity::Token(_) | Identity::Person(_) => {}
        Identity::Rejected(reason) => return rejected(reason),
        Identity::Expired => return rejected("the token has expired"),
        _ => {
            return Err(Failure::invalid(
                "this cluster has no access rules, and needs no login",
            ));
        }
    }
    if access.sessions.seal(token).len() > MAX_COOKIE_BYTES {
        return rejected("the token is too long for a cookie; use one from `weir client-token`");
    }
    Ok(start(
        visit,
        token,
        COOKIE_SECONDS,
        &own_page(&page, &field("query")),
    ))
}

/// Returns the page to show after a login. No input makes it lead to another site.
pub(super) fn own_page(page: &str, query: &str) -> Link {
    let is_page = page.bytes().all(|letter| letter.is_ascii_lowercase()) && page != "signin";
    Link::parse(if is_page { page } else { "" }, query)
}

pub(super) fn log_out(visit: &Visit<'_>) -> Result<Response, Failure> {
    check_origin(visit.head)?;
    Ok(start(visit, "", 0, &Link::to("")))
}

/// Sets the login cookie and redirects to `next`.
pub(super) fn start(visit: &Visit<'_>, token: &str, seconds: u32, next: &Link) -> Response {
    let access = visit.viewer.access.as_ref().filter(|_| !token.is_empty());
    let sealed = access
        .map(|access| access.sessions.seal(token))
        .unwrap_or_default();
    (
        [(SET_COOKIE, cookie(visit, COOKIE, &sealed, seconds))],
        Redirect::to(&next.to_string()),
    )
        .into_response()
}

/// Formats a cookie. It has no path, so it applies to the directory of the pages, whatever prefix a
/// proxy adds.
pub(super) fn cookie(visit: &Visit<'_>, name: &str, value: &str, seconds: u32) -> String {
    let secure = if visit.viewer.is_https() {
        "; Secure"
    } else {
        ""
    };
    let value = utf8_percent_encode(value, ENCODED);
    format!("{name}={value}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

/// Rejects a form that another site has submitted. Without HTTPS, browsers send only `Origin`.
fn check_origin(head: &Parts) -> Result<(), Failure> {
    let is_own = match head.headers.get("sec-fetch-site") {
        Some(site) => site == "same-origin",
        None if !head.headers.contains_key(ORIGIN) => true,
        None => (head.headers.typed_get::<Origin>().zip(authority(head))).is_some_and(
            |(origin, own)| {
                !origin.is_null()
                    && (origin.hostname(), origin.port()) == (own.host(), own.port_u16())
            },
        ),
    };
    if is_own {
        Ok(())
    } else {
        Err(Failure::invalid("this form was sent from another site"))
    }
}
