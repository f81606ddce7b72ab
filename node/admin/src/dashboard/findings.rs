//! The dashboard's search page, which shows where something is stored, who wrote it, or why it was
//! removed.

use maud::{Html, html};
use weir_core::{
    Digest,
    blob::CopyStatus,
    types::units::display::{bytes_text, duration_text, time_text},
};
use weir_metadata::refs::{artifact_name::ArtifactName, rows::pins_of_row};
use weir_proto::cluster::{ExplainResultResponse, RefRow};
use weir_replication::retention::ChunkStatus;
use weir_web::ui::link::Link;

use crate::dashboard::search::{Findings, Search};

/// Renders the search form and its results. `pages` is the relative path from this page to the
/// directory `/ui/`.
pub(super) fn findings(search: &Search, found: Option<&Findings>, pages: &str) -> Html {
    html! {
        h1 { @if search.pinned { "Pins" } @else { "Search" } }
        form action="search" {
            input type="search" name="q" value=(search.text) aria-label="Search text" autofocus
                placeholder="Element, cache key, pin, identity, or hash of a blob or an action";
            input name="instance" value=(search.instance) aria-label="Instance"
                placeholder="Instance (for a hash)";
            @if search.pinned { input type="hidden" name="pinned" value="true"; }
            button { "Find" }
        }
        @if !search.pinned { p { a href="search?pinned=true" { "Pins" } " lists all pinned refs." } }
        @if let Some(found) = found {
            (list(found, search.hash().is_some(), pages))
            @if let Some(skip) = found.next {
                @let link = Link::to("search").with("q", &search.text).with("instance", &search.instance);
                p.tabs.pager { a rel="next" href=(link.with("pinned", search.pinned).with("skip", skip)) { "Next" } }
            }
        }
    }
}

fn list(found: &Findings, is_hash: bool, pages: &str) -> Html {
    let cards = html! {
        @for failure in &found.failures {
            article.degraded { "Part of the search failed: " (failure.message()) }
        }
        @if let Some((digest, holdings)) = &found.blob { (blob(*digest, holdings, found.chunks)) }
        @if let Some(explained) = &found.action { (action(explained, pages)) }
        @for row in &found.refs { (present_ref(row, pages)) }
        @for row in &found.removed {
            article.unavailable {
                h3 { "Removed ref" (instance(&row.instance)) }
                code { (row.uri) }
                p { "Removed at " (time_text(row.at)) ": " (row.why) }
            }
        }
        @if found.is_partial {
            p { "More refs may match. " code { "weir ref list" } " lists all of them." }
        }
    };
    let is_empty = cards.clone().into_string().is_empty();
    html! {
        (cards)
        @if is_empty {
            p { "Nothing was found." }
            @if is_hash {
                p.note { "A blob that no node has was evicted, or never uploaded to this instance." }
            }
        }
    }
}

fn instance(name: &str) -> Html {
    html! { @if !name.is_empty() { " in " (name) } }
}

fn present_ref(row: &RefRow, pages: &str) -> Html {
    let link = |page: &str| Link::to(page).with("instance", &row.instance);
    let artifact = ArtifactName::of_uri(&row.uri);
    html! {
        article {
            h3 { "Ref" (instance(&row.instance)) }
            code { (row.uri) @for qualifier in &row.qualifiers { " " (qualifier) } }
            p { "Pushed by " b { (row.pushed_by) } " at " (time_text(row.pushed_at)) }
            p {
                @if row.kept_by.is_empty() { "Not kept by any rule or pin" }
                @else { "Kept by " (row.kept_by.join(", ")) }
                @if !row.without.is_empty() { ", without its " (row.without.join(", ")) }
            }
            @if row.archive > 0 { p { "Archived: its blobs are in the bucket" } }
            @for pin in &pins_of_row(row) {
                p {
                    "Pinned "
                    @if !pin.name.is_empty() { "as " b { (pin.name) } " " }
                    @if !pin.owner.is_empty() { "by " (pin.owner) " " }
                    @if pin.until == 0 { "forever" } @else { "until " (time_text(pin.until)) }
                    @if !pin.note.is_empty() { ": " (pin.note) }
                }
            }
            @if row.index_only { p { "Its blobs are on another server" } }
            @else {
                p.tabs {
                    @if let Some(name) = artifact { a href=(link(&format!("{pages}artifact")).with("name", name)) { "Open the artifact" } }
                    a href=(link("search").with("q", &row.digest)) { "Where is its blob?" }
                }
            }
        }
    }
}

fn blob(digest: Digest, holdings: &[(String, CopyStatus)], chunks: Option<ChunkStatus>) -> Html {
    html! {
        article.unavailable[chunks.is_some_and(|status| status.missing > 0)] {
            h3 { "Blob of " (bytes_text(digest.size)) }
            code { (digest.hash_hex()) }
            @if let Some(chunks) = chunks {
                p { (chunks_text(chunks)) }
                p.note { "The table shows the copies of its chunk list. Each chunk has its own owners." }
            }
            table {
                tr { th { "Node" } th { "Role" } th { "Copy" } }
                @for (name, holding) in holdings {
                    tr {
                        td { (name) }
                        td { @if holding.is_owner { "owner" } @else { "fallback" } }
                        td {
                            @match holding.idle_seconds {
                                Ok(Some(idle)) => { "held, idle for " (duration_text(idle.into())) }
                                Ok(None) => { "missing" }
                                Err(_) => { "no response" }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn chunks_text(status: ChunkStatus) -> String {
    let ChunkStatus {
        chunks,
        missing,
        unknown,
    } = status;
    let mut text = format!("Stored as {chunks} chunks, {missing} missing");
    if unknown > 0 {
        text += &format!(", {unknown} not found on the nodes that respond");
    }
    if missing > 0 {
        text += ": it cannot be read until it is uploaded again";
    }
    text
}

fn action(explained: &ExplainResultResponse, pages: &str) -> Html {
    html! {
        article.unavailable[!explained.found] {
            h3 { "Result of an action" }
            p { (explained.why) }
            @if let Some(row) = &explained.result {
                @let link = Link::to(&format!("{pages}action")).with("instance", &row.instance);
                p { a href=(link.with("action", &row.action)) { "Open the result" } }
                p {
                    "Written by " b { (row.written_by) } " at " (time_text(row.written_at))
                    @if !row.tool.is_empty() { ", with " (row.tool) }
                }
            }
            @for event in &explained.events {
                p.note {
                    (time_text(event.at)) ": "
                    @if let Some(who) = &event.refused { "an upload by " (who) " was rejected" } @else { "evicted" }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunked_blob_shows_how_many_chunks_are_missing() {
        let card = |chunks| blob(Digest::of(b"a"), &[], chunks).into_string();
        assert!(!card(None).contains("chunk"));
        let mut status = ChunkStatus {
            chunks: 40,
            ..ChunkStatus::default()
        };
        let whole = card(Some(status));
        assert!(whole.contains("Stored as 40 chunks, 0 missing<"), "{whole}");
        assert!(!whole.contains("unavailable"), "{whole}");
        (status.missing, status.unknown) = (2, 3);
        let broken = card(Some(status));
        assert!(broken.contains("2 missing, 3 not found on"), "{broken}");
        assert!(broken.contains("unavailable"), "{broken}");
    }
}
