//! Pages for releases, which are named pins. They omit owners and notes: `weir ref pins` lists
//! those, and shows a client only its own.

use std::{cmp::Reverse, collections::HashMap};

use maud::{Html, html};
use weir_cache::refs::without_secrets;
use weir_core::types::units::display::bytes_text;
use weir_metadata::refs::artifact_name::ArtifactName;

use super::{
    Failure, Visit,
    layout::Page,
    link::Link,
    space::WAITING_SECONDS,
    widgets::{self, number, text, time},
};
use crate::browse::{Instance, releases::Release, space::Dimension};

pub(super) async fn list(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let (latest, space) = tokio::join!(instance.releases(), instance.space());
    let counted = latest.result.iter().map(|(releases, _)| releases);
    let mut releases = Vec::from_iter(counted.clone().flat_map(|releases| releases.of(instance)));
    releases.sort_by_key(|(name, release)| Reverse((release.newest_push, *name)));
    let sizes = space
        .result
        .iter()
        .flat_map(|(space, _)| space.of(instance, Dimension::Pin));
    let sizes: HashMap<_, _> = sizes.map(|row| (&*row.group.name, row)).collect();
    let (shown, pager) = widgets::paged(visit, &releases);
    let content = html! {
        h1 { "Releases" }
        (widgets::instances(visit, instance).await?)
        (widgets::count_status(&latest))
        @if counted.clone().any(|releases| releases.is_partial) { p.problem { "There are too many pins to list them all." } }
        @if !shown.is_empty() {
            table {
                tr {
                    th { "Pin" } th.number.wide { "Refs" } th.number { "Size" }
                    th.number.wide { "Removing it frees" } th { "Expires" } th { "Archive" }
                }
                @for (name, release) in shown {
                    @let size = sizes.get(name);
                    tr {
                        td { (link(instance, name)) }
                        td.number.wide { (number(release.refs)) }
                        td.number { (size.map_or("–".into(), |usage| bytes_text(usage.bytes))) }
                        td.number.wide { (size.map_or("–".into(), |usage| bytes_text(usage.exclusive_bytes))) }
                        td { (end(release.ends_at, visit.browser().now())) }
                        td { (archive_state(visit, release)) }
                    }
                }
            }
            p.note { (widgets::size_note()) }
            @if space.progress.is_some() { p.note { "The sizes are being counted." } }
        } @else if latest.result.is_some() {
            p { "Nothing is pinned. " code { "weir ref pin --name" } " creates a release." }
        }
        (pager)
    };
    let mut page = Page::new("Releases", content);
    page.refresh_seconds = latest.result.is_none().then_some(WAITING_SECONDS);
    Ok(page)
}

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let latest = instance.releases().await;
    let name = &*visit.query.name;
    let mut releases = latest
        .result
        .iter()
        .flat_map(|(releases, _)| releases.of(instance));
    let release = releases
        .find(|release| release.0 == name)
        .map(|release| release.1);
    let is_counting = latest.progress.is_some();
    if release.is_none() && !is_counting {
        return Err(Failure::not_found(format!(
            "the last scan of the refs found no pin named {name:?}"
        )));
    }
    let content = html! {
        p.trail { a href=(Link::within(instance, "releases")) { "Releases" } }
        h1 { (text(title(name))) }
        (widgets::count_status(&latest))
        @if let Some(release) = release {
            @let (keys, pager) = widgets::paged(visit, &release.keys);
            dl {
                dt { "Refs" } dd { (number(release.refs)) }
                dt { "Expires" } dd { (end(release.ends_at, visit.browser().now())) }
                dt { "Archive" } dd { (archive_state(visit, release)) }
            }
            ul.names {
                @for key in keys {
                    @match ArtifactName::of(key) {
                        Some(name) => li { (widgets::artifact(instance, name)) },
                        None => li { code { (text(&without_secrets(&key.uri))) } },
                    }
                }
            }
            (pager)
            @if release.refs > release.keys.len() as u64 {
                p.note { "Not all refs are listed. " code { "weir ref list --pin" } " lists them." }
            }
        }
    };
    let mut page = Page::new(title(name), content);
    page.refresh_seconds = release.is_none().then_some(WAITING_SECONDS);
    Ok(page)
}

fn title(name: &str) -> &str {
    if name.is_empty() { "(unnamed)" } else { name }
}

pub(super) fn link(instance: &Instance, name: &str) -> Html {
    html! { a href=(Link::named(instance, "release", name)) { (text(title(name))) } }
}

pub(super) fn end(at: u64, now: u64) -> Html {
    html! {
        @if at == u64::MAX { "never" } @else { (time(at)) }
        @if at <= now { " " span.tag.bad { "expired" } }
    }
}

fn archive_state(visit: &Visit<'_>, release: &Release) -> String {
    match (
        visit.browser().state().archive.is_some(),
        release.archived_refs,
    ) {
        (false, _) => "not configured".into(),
        (true, archived) if archived == release.refs => "archived".into(),
        (true, archived) => format!("{} of {} refs", number(archived), number(release.refs)),
    }
}
