//! Errors of the web pages, and how they are rendered.

use std::fmt::Display;

use axum::response::Response;
use http::{StatusCode, header::AUTHORIZATION};
use maud::html;
use weir_auth::access::Denied;
use weir_listener::listen::admission::memory_budget::Overloaded;
use weir_reapi::inspect;

use super::{
    Visit,
    layout::{self, Page},
    session,
    widgets::text,
};

pub(super) struct Failure {
    status: StatusCode,
    text: String,
    /// `true` if the viewer has no valid credentials.
    needs_login: bool,
}

impl Failure {
    pub(super) fn new(status: StatusCode, text: impl Display) -> Self {
        let text = text.to_string();
        Self {
            status,
            text,
            needs_login: false,
        }
    }

    pub(super) fn invalid(text: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(super) fn not_found(text: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    pub(super) fn unavailable(text: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    pub(super) fn render(self, visit: &Visit<'_>) -> Response {
        let is_denied = self.status == StatusCode::FORBIDDEN;
        let title = if is_denied {
            "Log in"
        } else {
            self.status.canonical_reason().unwrap_or("Error")
        };
        let content = html! {
            h1 { (title) }
            @if let Some(invitation) = self.invitation(visit) {
                p { (invitation) }
            } @else {
                article.degraded role="alert" { (text(&self.text)) }
            }
            @if is_denied { (session::login_form(visit)) }
        };
        let mut response = layout::response(visit.frame().html(Page::new(title, content)).into());
        *response.status_mut() = self.status;
        response
    }

    /// Returns the text that replaces the error for a viewer who has not tried to log in.
    fn invitation(&self, visit: &Visit<'_>) -> Option<&'static str> {
        if !self.needs_login || visit.head.headers.contains_key(AUTHORIZATION) {
            return None;
        }
        Some(match session::token(visit.head) {
            Some(_) => "Your session has ended. Log in again to see this page.",
            None => "Log in to see this page.",
        })
    }
}

impl From<inspect::Error> for Failure {
    fn from(error: inspect::Error) -> Self {
        use inspect::Error::{Missing, NotFound, Unavailable, Unreadable};
        let status = match error {
            Missing(_) | NotFound(_) => StatusCode::NOT_FOUND,
            Unreadable(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error)
    }
}

impl From<weir_core::Error> for Failure {
    fn from(error: weir_core::Error) -> Self {
        inspect::Error::from(error).into()
    }
}

impl From<Overloaded> for Failure {
    fn from(error: Overloaded) -> Self {
        Self::unavailable(error)
    }
}

/// A denied request gets 403 and never 401, on which a browser would show its own login dialog
/// instead of the form.
impl From<weir_cache::Error> for Failure {
    fn from(error: weir_cache::Error) -> Self {
        match error {
            weir_cache::Error::Denied(Denied::NoRules | Denied::CutOff { .. }) => {
                Self::unavailable(error)
            }
            weir_cache::Error::Denied(Denied::Unauthenticated(_)) => Self {
                needs_login: true,
                ..Self::new(StatusCode::FORBIDDEN, error)
            },
            weir_cache::Error::Denied(_) => Self::new(StatusCode::FORBIDDEN, error),
            _ => Self::invalid(error),
        }
    }
}
