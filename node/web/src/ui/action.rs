//! The page of an action's result.

use std::sync::Arc;

use maud::html;
use weir_metadata::identity::displayed;
use weir_reapi::inspect::log::excerpt;

use super::{
    Failure, Visit,
    files::{self, Tree},
    layout::Page,
    link::Link,
    widgets::{self, short_key, text, time},
};
use crate::browse::{Instance, results::StoredResult};

/// The titles of standard output and standard error, and their names in links.
pub(super) const STREAMS: [(&str, &str); 2] =
    [("Standard output", "stdout"), ("Standard error", "stderr")];

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let action = files::action(visit)?;
    let StoredResult {
        record,
        exit_code,
        mut outputs,
    } = instance.result(action).await?;
    let root = outputs.root();
    let link = Link::within(instance, "download").with("action", action);
    let outputs = Arc::new(outputs);
    let (entries, pager) = widgets::paged(visit, &outputs.entries);
    let hash = action.to_string();
    let content = html! {
        h1 { "Action " (short_key(&hash)) " " (widgets::outcome(exit_code == 0)) }
        dl {
            dt { "Pushed" } dd { (time(record.written_at)) " by " (text(displayed(&record.written_by))) }
            @if !record.tool.is_empty() { dt { "Tool" } dd { (text(&record.tool)) } }
            dt { "Exit code" } dd { (exit_code) }
            dt { "Hash" } dd { code { (hash) } }
        }
        @match root {
            Ok(root) => {
                @let tree = Tree::new(outputs.clone(), root, link.clone());
                (files::listing(instance, &tree, "Outputs", ("", root), entries).await)
                (pager)
            }
            Err(error) => { h2 { "Outputs" } (widgets::problem(&error)) }
        }
        @for ((title, name), stream) in STREAMS.into_iter().zip(outputs.streams) {
            @if let Some(blob) = stream {
                (widgets::log(title, excerpt(&*outputs, blob).await, link.clone().with("log", name)))
            }
        }
    };
    Ok(Page::new("Action", content))
}
