//! Small components shared by many pages.

use std::borrow::Cow;

use maud::{Html, html};
use weir_core::types::{
    printable::{printable, printable_lines},
    units::display::{names_text, time_text},
};
use weir_metadata::refs::artifact_name::ArtifactName;
use weir_reapi::inspect::{self, log::Excerpt};

use super::{Failure, Visit, link::Link};
use crate::browse::{Instance, recount::Latest};

pub(super) const PAGE_ROWS: usize = 50;

/// Maximum number of instances that are shown as links. The others are reached by typing their
/// name.
const SHOWN_INSTANCES: usize = 30;

/// Returns user-supplied text without characters that would hide or reorder it. The templates
/// escape HTML.
pub(super) fn text(text: &str) -> Cow<'_, str> {
    printable(text)
}

pub(super) fn lines(text: &str) -> Html {
    html! { pre { (printable_lines(text)) } }
}

pub(super) fn time(unix_second: u64) -> Html {
    let exact = time_text(unix_second);
    html! { time datetime=(exact) { (exact.replace('T', " ").replace('Z', " UTC")) } }
}

/// Formats a number with thousands separators, such as `12,345`.
pub(super) fn number(count: u64) -> String {
    let mut digits = count.to_string();
    for end in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(end, ',');
    }
    digits
}

/// Renders a cache key, abbreviated as in `bst show`.
pub(super) fn short_key(key: &str) -> Html {
    html! { code { (text(key.get(..8).unwrap_or(key))) } }
}

pub(super) fn key_of(artifact: &str) -> &str {
    artifact.rsplit('/').next().unwrap_or(artifact)
}

pub(super) fn outcome(succeeded: bool) -> Html {
    html! { @if succeeded { span.tag.good { "succeeded" } } @else { span.tag.bad { "failed" } } }
}

/// Renders the name of an artifact as a link to its page.
pub(super) fn artifact(instance: &Instance, name: ArtifactName<'_>) -> Html {
    html! {
        a href=(Link::named(instance, "artifact", &name.to_string())) {
            (text(name.project)) "/" (text(name.element)) " " (short_key(name.key))
        }
    }
}

/// Renders breadcrumb links to the instance, and to the project and element that `name` starts
/// with.
pub(super) fn trail(instance: &Instance, name: &str) -> Html {
    let ends = name.match_indices('/').map(|(end, _)| end);
    html! {
        p.trail {
            a href=(Link::within(instance, "")) { "Projects" }
            @if !instance.name().is_empty() { " in " (text(instance.name())) }
            @for (end, page) in ends.zip(["project", "element"]) {
                " / " a href=(Link::named(instance, page, &name[..end])) { (text(key_of(&name[..end]))) }
            }
        }
    }
}

/// Renders links to the current page in other instances, if the viewer may see any.
pub(super) async fn instances(visit: &Visit<'_>, current: &Instance) -> Result<Html, Failure> {
    let names = visit.browser().instances(visit.viewer).await?;
    Ok(html! {
        @if names.iter().any(|name| name != current.name()) {
            p.tabs {
                span.note { "Instance" }
                @for name in names.iter().take(SHOWN_INSTANCES) {
                    @let title = if name.is_empty() { "default" } else { name };
                    (tab(Link::to(visit.page()).with("instance", name), title, name == current.listed_name()))
                }
            }
        }
    })
}

pub(super) fn tab(link: Link, title: &str, is_current: bool) -> Html {
    html! { a href=(link) aria-current=[is_current.then_some("page")] { (text(title)) } }
}

/// Returns the rows of the requested page, and links to the previous and next pages.
pub(super) fn paged<'a, T>(visit: &Visit<'_>, rows: &'a [T]) -> (&'a [T], Html) {
    let last = rows.len().saturating_sub(1) / PAGE_ROWS;
    let page = visit.query.page.min(last);
    let start = page * PAGE_ROWS;
    let end = rows.len().min((page + 1) * PAGE_ROWS);
    let links = html! {
        @if last > 0 {
            p.tabs.pager {
                @if page > 0 { a rel="prev" href=(visit.here().with("page", page - 1)) { "Previous" } }
                span.note { (start + 1) "–" (end) " of " (number(rows.len() as u64)) }
                @if page < last { a rel="next" href=(visit.here().with("page", page + 1)) { "Next" } }
            }
        }
    };
    (&rows[start..end], links)
}

/// Renders the pagination links of a list of unknown length, whose next page starts after the name
/// `next`.
pub(super) fn continued(visit: &Visit<'_>, next: Option<&str>) -> Html {
    html! {
        p.tabs.pager {
            @if !visit.query.after.is_empty() { a href=(visit.here().with("after", "")) { "First" } }
            @if let Some(after) = next { a rel="next" href=(visit.here().with("after", after)) { "Next" } }
        }
    }
}

/// Explains how the sizes on the pages differ from those of commands.
pub(super) fn size_note() -> Html {
    html! {
        "Sizes are uncompressed, and count the chunks that large files share once. "
        code { "weir ref pins" } " and an export count whole files, and so may show more."
    }
}

/// Renders an error that affects only one section of a page.
pub(super) fn problem(error: &inspect::Error) -> Html {
    html! { p.problem { (text(&error.to_string())) } }
}

pub(super) fn log(title: &str, excerpt: Result<Excerpt, inspect::Error>, download: Link) -> Html {
    let (content, part) = match &excerpt {
        Ok(Excerpt::Whole(content)) => (content, None),
        Ok(Excerpt::End(content)) => (content, Some("end")),
        Ok(Excerpt::Start(content)) => (content, Some("start")),
        Err(error) => return html! { h2 { (title) } (problem(error)) },
    };
    html! {
        .heading { h2 { (title) } a href=(download) { "Download " (title.to_lowercase()) } }
        @if let Some(part) = part { p.note { "Only the " (part) " of the log is shown." } }
        // The layout is reversed, so that the log opens scrolled to its end.
        .log tabindex="0" role="region" aria-label=(title) { pre { (content) } }
    }
}

pub(super) fn unresponsive_nodes(names: &[String]) -> Html {
    html! {
        @if !names.is_empty() {
            p.problem { "This may be incomplete: no response from " (names_text(names.to_vec())) "." }
        }
    }
}

/// Renders when the statistics were last computed, and the progress or error of the latest scan.
pub(super) fn count_status<T>(latest: &Latest<T>) -> Html {
    html! {
        @if let Some(error) = &latest.error { p.problem { "The last scan of the refs failed: " (error) } }
        p.note role="status" {
            @if let Some((_, at)) = &latest.result { "Counted at " (time(*at)) ". " }
            @if let Some(refs) = latest.progress { "Counting now: " (number(refs)) " refs so far." }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_by_thousands() {
        let texts = [0, 999, 1_000, 123_456, 1_234_567].map(number);
        assert_eq!(texts, ["0", "999", "1,000", "123,456", "1,234,567"]);
    }
}
