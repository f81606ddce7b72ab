//! `weir ref diff`: why an element was built again.

use std::fmt::Write;

use clap::Args;
use serde_json::json;
use weir_core::types::printable::printable;
use weir_reapi::inspect::{
    comparison::{Changed, Comparison},
    file_changes::{FileChange, FileChanges},
};

use super::remote::RemoteArgs;
use crate::cli::{Output, shared::terminal::json_help};

/// Explain why an element was built again, and list the files that differ
///
/// Compares what two artifacts record: dependency keys, variables, environment, public
/// data and, with build trees, sources. Changed dependencies are followed down to the
/// first cause. With one artifact, compares it with the closest earlier one, which is of
/// the same variant if the project builds several.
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
        let (before, after) = (old.read(&remote).await?, new.read(&remote).await?);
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

fn document(comparison: &Comparison, files: &[FileChange], has_more: bool) -> serde_json::Value {
    let file =
        |it: &FileChange| json!({ "path": it.path, "change": it.kind(), "summary": it.summary() });
    let root = &comparison.elements[0];
    json!({
        "old": root.old,
        "new": root.new,
        "first_causes": Vec::from_iter(comparison.first_causes().map(Changed::element)),
        "elements": comparison.elements,
        "more_elements": comparison.is_partial,
        "files": Vec::from_iter(files.iter().map(file)),
        "more_files": has_more,
    })
}

fn text(comparison: &Comparison, files: &[FileChange], has_more: bool) -> String {
    let root = &comparison.elements[0];
    let mut lines = vec![format!("old  {}", root.old), format!("new  {}", root.new)];
    for changed in comparison.first_causes() {
        lines.extend(cause("First cause", changed));
    }
    for changed in comparison.further_causes() {
        lines.extend(cause("Also changed", changed));
    }
    if comparison.is_partial {
        lines.push("More dependencies changed than were followed.".into());
    }
    if !root.changed_dependencies.is_empty() {
        lines.extend([String::new(), "Changed dependencies:".into()]);
        lines.extend((root.changed_dependencies.iter()).map(|it| format!("  {}", it.element)));
    }
    let title = if root.files_differ {
        "Changed files:"
    } else {
        "The files are the same."
    };
    lines.extend([String::new(), title.into()]);
    lines.extend(
        (files.iter()).map(|it| format!("  {:8} {} ({})", it.kind(), it.path, it.summary())),
    );
    if has_more {
        lines.push("  and more; raise --max-files".into());
    }
    lines.iter().fold(String::new(), |mut text, line| {
        let _ = writeln!(text, "{}", printable(line));
        text
    })
}

fn cause(title: &str, changed: &Changed) -> Vec<String> {
    let mut heading = format!("{title}: {}", changed.element());
    if let [through @ .., _] = &changed.path[..]
        && !through.is_empty()
    {
        heading += &format!(", through {}", through.join(" → "));
    }
    let mut lines = vec![String::new(), heading];
    lines.extend(changed.verdict().map(|verdict| format!("  {verdict}.")));
    for it in &changed.differences {
        let change = match (&it.old, &it.new) {
            (Some(old), Some(new)) => format!("{old:?} → {new:?}"),
            (None, Some(how)) if it.kind == "source" => how.clone(),
            (None, new) => format!("added, {:?}", new.as_deref().unwrap_or_default()),
            (Some(old), None) => format!("removed, was {old:?}"),
        };
        lines.push(format!("  {} {}: {change}", it.kind, it.name));
    }
    lines.extend((changed.more_differences > 0).then(|| "  and more".into()));
    lines.extend(changed.caveat().map(|caveat| format!("  {caveat}.")));
    lines
}
