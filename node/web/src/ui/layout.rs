//! The layout shared by all pages, including the operators' dashboard.

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use maud::{DOCTYPE, Html, html};
use weir_auth::access::Identity;
use weir_listener::listen::{Port, caller::Connection};

use super::{link::Link, widgets::text};

const STYLE: Html = Html::from_already_escaped_const(include_str!("style.css"));
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; \
                      base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// Sections of the navigation bar, each with its title, its first page and its other pages.
const SECTIONS: [(&str, &str, &[&str]); 5] = [
    (
        "Artifacts",
        "",
        &[
            "project", "find", "element", "artifact", "files", "compare", "rebuilds",
        ],
    ),
    ("Builds", "builds", &["build", "action"]),
    ("Space", "space", &[]),
    ("Releases", "releases", &["release"]),
    ("Connect", "connect", &[]),
];

pub struct Page {
    title: String,
    content: Html,
    /// Interval at which the browser reloads the page, if any.
    pub refresh_seconds: Option<u32>,
    /// A clause about a current problem of the cluster, which is shown above the content.
    pub(super) warning: Option<&'static str>,
}

/// Context needed to render the layout around a page: its location and its viewer.
pub struct Frame<'a> {
    pub viewer: &'a Connection,
    /// Name of the page below `/ui/`, or `None` for the admin port's dashboard, which is one level
    /// up.
    pub page: Option<&'a str>,
    pub instance: Option<&'a str>,
    pub has_session: bool,
}

impl Page {
    pub fn new(title: &str, content: Html) -> Self {
        Self {
            title: title.to_owned(),
            content,
            refresh_seconds: None,
            warning: None,
        }
    }
}

impl Frame<'_> {
    pub fn html(&self, page: Page) -> String {
        let html = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    meta name="robots" content="noindex, nofollow";
                    @if let Some(seconds) = page.refresh_seconds {
                        meta http-equiv="refresh" content=(seconds);
                    }
                    title { "Weir: " (text(&page.title)) }
                    link rel="icon" href="data:,";
                    style { (STYLE) }
                }
                body {
                    a.skip href="#content" { "Skip to content" }
                    nav aria-label="Sections" { b { "Weir" } (self.sections()) (self.account()) }
                    main #content {
                        @if let Some(warning) = page.warning {
                            article.degraded.warning role="status" { "At the moment, " (warning) "." }
                        }
                        (page.content)
                    }
                }
            }
        };
        html.into_string()
    }

    fn sections(&self) -> Html {
        let (pages, dashboard) = if self.page.is_some() {
            ("", "../")
        } else {
            ("ui/", "./")
        };
        let link = |page| match self.instance {
            Some(instance) if page != "builds" => Link::to(page).with("instance", instance),
            _ => Link::to(page),
        };
        let is_operator = self.viewer.is_operator();
        let is_admin_port = self.viewer.port == Port::Admin;
        // On a client port the dashboard is beside the other pages, where the login cookie applies.
        let (overview, search) = if is_admin_port {
            (dashboard, format!("{dashboard}search"))
        } else {
            ("dashboard", "search".into())
        };
        let current = |page| (self.page == Some(page)).then_some("page");
        html! {
            @if is_operator { a href=(overview) aria-current=[current("dashboard")] { "Overview" } }
            @for (title, first, others) in SECTIONS {
                @let is_current = self.page.is_some_and(|page| page == first || others.contains(&page));
                a href={ (pages) (link(first)) } aria-current=[is_current.then_some("page")] { (title) }
            }
            @if is_operator {
                a href=(search) aria-current=[current("search")] { "Search" }
                @if is_admin_port { a href={ (dashboard) "metrics" } { "Metrics" } }
            }
        }
    }

    fn account(&self) -> Html {
        let access = self.viewer.access.as_ref();
        let name = match &self.viewer.identity {
            Identity::Person(it) => it.personal_name().into(),
            other => other.to_string(),
        };
        let has_rules = access.is_some_and(|access| !access.rules.is_open());
        html! {
            @if self.has_session {
                form method="post" action="logout" {
                    span.note { (text(&name)) }
                    button.plain { "Log out" }
                }
            } @else if self.page.is_some() && has_rules && self.viewer.identity == Identity::Anonymous {
                a href="login" { "Log in" }
            }
        }
    }
}

pub fn response(html: Bytes) -> Response {
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (CACHE_CONTROL, "no-store"),
        (REFERRER_POLICY, "same-origin"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, Body::from(html)).into_response()
}

/// Renders a card that shows one statistic.
pub fn figure(title: &str, value: &str, below: &Html) -> Html {
    html! { article { h3 { (title) } p.figure { (value) } (below) } }
}
