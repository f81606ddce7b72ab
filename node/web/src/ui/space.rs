//! The Space page, which shows what uses the cache's storage.

use std::cmp::Reverse;

use maud::{Html, html};
use weir_core::types::units::display::{bytes_text, duration_text};

use super::{
    Failure, Visit,
    layout::{Page, figure},
    link::Link,
    releases,
    widgets::{self, number, text},
};
use crate::browse::{
    Instance,
    instances::sees_whole_entry,
    space::{Dimension, GROWTH_SECONDS, Space, Usage},
};

/// Reload interval of a page that is waiting for its first statistics.
pub(super) const WAITING_SECONDS: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Table {
    #[default]
    Project,
    Element,
    Growth,
    Part,
    Identity,
    Pin,
}

const TABLES: [(Table, &str); 6] = [
    (Table::Project, "Project"),
    (Table::Element, "Element"),
    (Table::Growth, "Growth"),
    (Table::Part, "Part"),
    (Table::Identity, "Identity"),
    (Table::Pin, "Pin"),
];

impl Table {
    fn dimension(self) -> Dimension {
        match self {
            Self::Project => Dimension::Project,
            Self::Element | Self::Growth => Dimension::Element,
            Self::Part => Dimension::Part,
            Self::Identity => Dimension::Identity,
            Self::Pin => Dimension::Pin,
        }
    }
}

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let latest = instance.space().await;
    let content = html! {
        h1 { "Space" }
        (widgets::instances(visit, instance).await?)
        (widgets::count_status(&latest))
        @if instance.listed_name() != instance.name() {
            p.note { "These figures cover all instances below " (text(instance.listed_name())) "." }
        }
        @if !sees_whole_entry(visit.viewer, instance.name()) {
            p { "This instance is counted together with others, in which you may not pull." }
        } @else if let Some((space, _)) = &latest.result {
            (summary(visit, instance, space))
            (table(visit, instance, space))
        }
    };
    let mut page = Page::new("Space", content);
    page.refresh_seconds = latest.result.is_none().then_some(WAITING_SECONDS);
    Ok(page)
}

fn summary(visit: &Visit<'_>, instance: &Instance, space: &Space) -> Html {
    let whole = space.of(instance, Dimension::Instance).next();
    let (bytes, new_bytes) = whole.map_or((0, 0), |usage| (usage.bytes, usage.new_bytes));
    let state = visit.browser().state();
    let store = (visit.ui.parts.usage)();
    let copies = state.members.len().min(state.settings.replicas as usize);
    let compression = store.bytes.max(1) as f64 / store.uncompressed_bytes.max(1) as f64;
    let on_disk = bytes as f64 * copies as f64 * compression;
    html! {
        .cards {
            (figure("Needed by refs", &bytes_text(bytes), &html! {
                p.note { "one copy of each blob, uncompressed" @if !space.is_exact { "; estimated from a sample" } }
            }))
            (figure("On disk", &format!("about {}", bytes_text(on_disk as u64)), &html! {
                p.note { "all copies, at the average compression" }
            }))
            (figure(&format!("New in {}", duration_text(GROWTH_SECONDS)), &bytes_text(new_bytes), &html! {}))
        }
        @if space.unread_refs > 0 {
            p.note { (number(space.unread_refs)) " refs of the cluster are not counted: they are evicted or unreachable." }
        }
    }
}

fn table(visit: &Visit<'_>, instance: &Instance, space: &Space) -> Html {
    let by = visit.query.by;
    let mut rows = Vec::from_iter(space.of(instance, by.dimension()));
    if by == Table::Growth {
        rows.sort_by_key(|row| Reverse(row.new_bytes));
    }
    let largest = rows.iter().map(|row| row.bytes).max().unwrap_or(0).max(1);
    let (shown, pager) = widgets::paged(visit, &rows);
    html! {
        p.tabs {
            @for (table, title) in TABLES {
                (widgets::tab(Link::within(instance, "space").with("by", title.to_lowercase()), title, table == by))
            }
        }
        table {
            tr { th { "Name" } th.wide {} th.number { "Size" } th.number { "Removing it frees" } th.number { "New" } }
            @for row in shown {
                @let width = |bytes: u64| format!("width: {:.1}%", 100.0 * bytes as f64 / largest as f64);
                tr {
                    td { (name(instance, row)) }
                    td.wide.bar aria-hidden="true" {
                        i style=(width(row.exclusive_bytes)) {}
                        i.shared style=(width(row.bytes - row.exclusive_bytes)) {}
                    }
                    td.number { (bytes_text(row.bytes)) }
                    td.number { (bytes_text(row.exclusive_bytes)) }
                    td.number { (bytes_text(row.new_bytes)) }
                }
            }
        }
        (pager)
        p.note {
            "A shared blob counts in the size of every row that needs it. Removing only one of them does not free it. "
            @if by == Table::Pin { "Removing a pin frees only the blobs that no other pin or rule retains. " }
            "Action results and values of the key-value cache are not included. "
            (widgets::size_note())
        }
    }
}

fn name(instance: &Instance, row: &Usage) -> Html {
    let name = &*row.group.name;
    let link = |page| html! { a href=(Link::named(instance, page, name)) { (text(name)) } };
    match row.group.dimension {
        Dimension::Project | Dimension::Element if name.is_empty() => {
            html! { em { "sources and other refs" } }
        }
        Dimension::Project => link("project"),
        Dimension::Element => link("element"),
        Dimension::Pin => releases::link(instance, name),
        _ => html! { (text(name)) },
    }
}
