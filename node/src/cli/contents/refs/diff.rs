//! `weir ref diff`: why an element was built again.

use std::fmt::Write;

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use weir_core::types::printable::printable;
use weir_reapi::inspect::{
    comparison::{Cause, Changed, Comparison, UNRECORDED_CHANGE},
    file_changes::{FileChange, FileChanges},
};

use super::remote::RemoteArgs;
use crate::cli::{Output, shared::terminal::json_help};

/// Explain why an element was built again, and list the files that differ
///
/// Compares what two artifacts record: dependency keys, variables, environment, public
/// data and, with build trees, sources. Follows the changed dependencies, and names each
/// element whose own inputs changed, with the number of rebuilds that it caused. With one
/// artifact, compares it with the closest earlier one, which is of the same variant if the
/// project builds several.
///
/// Examples:
///   weir ref diff app.bst
///   weir ref diff 3f9a01c2 77d0be54 --json
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print JSON"))]
pub(super) struct Diff {
    /// PROJECT/ELEMENT/KEY, a cache key, or an element for its newest artifact
    artifact: String,
    /// The newer artifact; the first is then the older one
    new: Option<String>,
    /// List at most this many files
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000)]
    max_files: usize,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl Diff {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let remote = self.remote.connect().await?;
        let first = remote.select(&self.artifact).await?;
        let (old, new) = match &self.new {
            Some(new) => (first, remote.select(new).await?),
            None => (remote.previous(&first).await?, first),
        };
        let before = old.read(&remote).await?;
        let after = new.read(&remote).await?;
        let comparison = Comparison::of(&remote, (&old.name, &before), (&new.name, &after)).await?;
        let mut changes = FileChanges::new(before.files, after.files, "");
        let files = changes.take(&remote, self.max_files).await?;
        let has_more = changes.next(&remote).await?.is_some();
        self.output.report(
            text(&comparison, &files, has_more).trim_end(),
            &document(&comparison, &files, has_more),
        );
        Ok(())
    }
}

/// The result as JSON. It borrows the elements, which can be large.
#[derive(Serialize)]
struct Document<'a> {
    old: &'a str,
    new: &'a str,
    causes: Vec<Value>,
    first_causes: Vec<&'a str>,
    elements: &'a [Changed],
    more_elements: bool,
    files: Vec<Value>,
    more_files: bool,
}

fn document<'a>(comparison: &'a Comparison, files: &[FileChange], has_more: bool) -> Document<'a> {
    let cause = |cause: Cause<'_>| json!({ "element": cause.changed.element(), "rebuilds": cause.rebuilds });
    let file = |change: &FileChange| json!({ "path": change.path, "change": change.kind(), "summary": change.summary() });
    let root = &comparison.elements[0];
    Document {
        old: &root.old,
        new: &root.new,
        causes: comparison.causes().map(cause).collect(),
        first_causes: comparison.first_causes().map(Changed::element).collect(),
        elements: &comparison.elements,
        more_elements: comparison.is_partial,
        files: files.iter().map(file).collect(),
        more_files: has_more,
    }
}

fn text(comparison: &Comparison, files: &[FileChange], has_more: bool) -> String {
    let root = &comparison.elements[0];
    let mut lines = vec![format!("old  {}", root.old), format!("new  {}", root.new)];
    lines.extend([
        String::new(),
        "Causes, with their numbers of rebuilds:".into(),
    ]);
    lines.extend(comparison.causes().flat_map(cause));
    if comparison
        .causes()
        .any(|cause| cause.changed.is_unexplained())
    {
        lines.push(format!("{UNRECORDED_CHANGE}."));
    }
    if comparison.is_partial {
        lines.push("More dependencies changed than were followed.".into());
    }
    if !root.changed_dependencies.is_empty() {
        lines.extend([String::new(), "Changed dependencies:".into()]);
        lines.extend(
            (root.changed_dependencies.iter())
                .map(|dependency| format!("  {}", dependency.element)),
        );
    }
    let title = if root.files_differ {
        "Changed files:"
    } else {
        "The files are the same."
    };
    lines.extend([String::new(), title.into()]);
    lines.extend((files.iter()).map(|change| {
        format!(
            "  {:8} {} ({})",
            change.kind(),
            change.path,
            change.summary()
        )
    }));
    if has_more {
        lines.push("  and more; raise --max-files".into());
    }
    lines.iter().fold(String::new(), |mut text, line| {
        let _ = writeln!(text, "{}", printable(line));
        text
    })
}

fn cause(Cause { changed, rebuilds }: Cause<'_>) -> Vec<String> {
    let mut heading = format!("{rebuilds:>6}  {}", changed.element());
    if let [through @ .., _] = &changed.path[..]
        && !through.is_empty()
    {
        heading += &format!(", through {}", through.join(" → "));
    }
    let mut lines = Vec::from_iter(changed.verdict().map(|verdict| format!("{verdict}.")));
    for it in &changed.differences {
        let change = match (&it.old, &it.new) {
            (Some(old), Some(new)) => format!("{old:?} → {new:?}"),
            (None, Some(how)) if it.kind == "source" => how.clone(),
            (None, new) => format!("added, {:?}", new.as_deref().unwrap_or_default()),
            (Some(old), None) => format!("removed, was {old:?}"),
        };
        lines.push(format!("{} {}: {change}", it.kind, it.name));
    }
    lines.extend((changed.more_differences > 0).then(|| "and more".into()));
    lines.extend(changed.caveat().map(|caveat| format!("{caveat}.")));
    let details = lines.into_iter().map(|line| format!("{:10}{line}", ""));
    [heading].into_iter().chain(details).collect()
}
