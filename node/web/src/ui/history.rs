//! The history section of an artifact's page.

use std::time::Duration;

use maud::{Html, html};
use tokio::time::timeout;
use weir_auth::access::Permission;
use weir_core::Digest;
use weir_metadata::{
    Ref, RefKey,
    history::{Entry, Event, visible_reason},
    identity::displayed,
};

use super::{
    Visit,
    widgets::{short_key, text, time},
};
use crate::browse::Instance;

const MAX_ENTRIES: usize = 20;

/// Timeout for reading the history. The first page view after a node starts has to index the
/// history first.
const INDEX_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn section(visit: &Visit<'_>, instance: &Instance, key: &RefKey) -> Html {
    let Ok(Ok(entries)) = timeout(INDEX_TIMEOUT, instance.history(key, MAX_ENTRIES + 1)).await
    else {
        return html! { h2 { "History" } p.problem { "The history cannot be read now. Reload the page." } };
    };
    let is_admin =
        visit.viewer.is_operator() && visit.viewer.check_operator(Permission::Admin).is_ok();
    html! {
        @if !entries.is_empty() {
            h2 { "History" }
            table {
                thead { tr { th { "Entry" } th { "Time" } th { "By" } th { "Change" } } }
                tbody { @for entry in entries.iter().take(MAX_ENTRIES) { (row(entry, is_admin)) } }
            }
            @if entries.len() > MAX_ENTRIES {
                p.note { "For older entries, run " code { "weir history" } "." }
            }
        }
    }
}

/// Renders one history entry. Only administrators see addresses and whole reasons, as in `weir history`.
fn row(entry: &Entry, is_admin: bool) -> Html {
    let address = &entry.author.address;
    html! {
        tr {
            td { code { "@" (entry.id) } }
            td { (time(entry.at)) }
            td {
                (text(displayed(entry.by())))
                @if is_admin && !address.is_empty() { " " span.note { "from " (text(address)) } }
            }
            td {
                @match &entry.event {
                    Event::Ref { old, new, why, .. } => {
                        (if new.is_some() { "Replaced " } else { "Removed " })
                        @if let Some(old) = old { (value(old)) }
                        @if let Some(new) = new { " with " (value(new)) }
                        @if !why.is_empty() { ": " (text(visible_reason(why, is_admin))) }
                    }
                    Event::Dropped { pushed, reason, .. } => {
                        "A push of " (digest(*pushed)) " was dropped: " (reason.text())
                    }
                    Event::Pins { id, old, new, .. } => {
                        (match (old, new) { (None, _) => "Added", (_, None) => "Removed", _ => "Changed" })
                        @if id.name.is_empty() { " an unnamed pin" } @else { " the pin " b { (text(&id.name)) } }
                        @if let Some(end) = new.as_ref().and_then(|pin| pin.until) { ", until " (time(end)) }
                    }
                    Event::Admin(_) => {}
                }
            }
        }
    }
}

fn value(found: &Ref) -> Html {
    html! {
        (digest(found.value.digest)) " by " (text(displayed(found.origin().0)))
        @if found.is_failure() { " " span.tag.bad { "failed" } }
    }
}

fn digest(digest: Digest) -> Html {
    short_key(&digest.hash_hex())
}
