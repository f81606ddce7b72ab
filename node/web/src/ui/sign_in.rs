//! The two pages of a sign-in: one sends the browser to the identity provider, and the other
//! receives it back. A cookie holds the attempt and the page to return to.

use axum::response::{IntoResponse, Redirect, Response};
use http::{
    StatusCode,
    header::{CACHE_CONTROL, SET_COOKIE},
};
use maud::{Html, html};
use weir_auth::access::{Attempt, Channel, SignInError};

use super::{
    Visit,
    failure::Failure,
    layout::{self, Page},
    link::Link,
    session,
};

const COOKIE: &str = "weir_sign_in";

/// Time within which a person has to sign in at the provider.
const COOKIE_SECONDS: u32 = 15 * 60;

/// Maximum length of the address to return to, so that it fits into the cookie.
const MAX_NEXT_BYTES: usize = 1_024;

/// Renders the link that begins a sign-in. It is absolute, since the cookie must be set for the
/// address to which the provider returns.
pub(super) fn link(visit: &Visit<'_>, next: &Link) -> Option<Html> {
    let (name, url) = visit.viewer.access.as_ref()?.rules.login()?;
    let link = Link::to("signin").with("next", next.to_string());
    Some(html! { p { a #sign-in href={ (url) "/ui/" (link) } { "Sign in with " (name) } } })
}

pub(super) async fn begin(visit: &Visit<'_>) -> Result<Response, Failure> {
    let (attempt, url) = visit.ui.parts.sign_in.begin(Channel::Browser).await?;
    let next = Some(&*visit.query.next).filter(|path| path.len() <= MAX_NEXT_BYTES);
    let value = format!("{}.{}", attempt.secret, next.unwrap_or_default());
    let cookie = session::cookie(visit, COOKIE, &value, COOKIE_SECONDS);
    Ok((
        [(SET_COOKIE, &*cookie), (CACHE_CONTROL, "no-store")],
        Redirect::to(&url),
    )
        .into_response())
}

pub(super) async fn callback(visit: &Visit<'_>) -> Result<Response, Failure> {
    let query = visit.head.uri.query().unwrap_or_default();
    if let Some(code) = Attempt::code_for_terminal(query)? {
        let content = html! {
            h1 { "Return to your terminal" }
            p { "Paste this code into " code { "weir login" } " now. It works once, and expires soon." }
            article { code #code { (code) } }
            p.problem { "If you did not run that command yourself, give this code to nobody." }
        };
        return Ok(layout::response(
            visit.frame().html(Page::new("Sign in", content)).into(),
        ));
    }
    let cookie = session::cookie_value(visit.head, COOKIE).unwrap_or_default();
    let Some((secret, next)) = cookie.split_once('.') else {
        let reason = "this browser did not start the sign-in, or it took too long; start again";
        return Err(Failure::new(StatusCode::FORBIDDEN, reason));
    };
    let attempt = Attempt {
        channel: Channel::Browser,
        secret: secret.into(),
    };
    let signed_in = visit.ui.parts.sign_in.finish(&attempt, query).await?;
    let next = next.trim_start_matches("./");
    let (page, query) = next.split_once('?').unwrap_or((next, ""));
    let session = session::start(
        visit,
        &signed_in.token,
        signed_in.lifetime_seconds,
        &session::own_page(page, query),
    );
    let end_of_attempt = [(SET_COOKIE, session::cookie(visit, COOKIE, "", 0))];
    Ok((axum::response::AppendHeaders(end_of_attempt), session).into_response())
}

impl From<SignInError> for Failure {
    fn from(error: SignInError) -> Self {
        match error {
            SignInError::NotConfigured => Self::not_found(error),
            SignInError::Rejected(_) => Self::new(StatusCode::FORBIDDEN, error),
            SignInError::Unavailable(_) => Self::unavailable(error),
        }
    }
}
