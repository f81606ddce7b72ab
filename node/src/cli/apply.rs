//! `weir apply`: configures the cluster from one document.

pub(super) mod document;
mod options;
mod print;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;
use weir_proto::cluster::{ApplyRequest, ApplyResponse, apply_response::Part};

use self::document::ClusterDocument;
use super::{
    NodeArgs, Output, archive,
    errors::{RpcResult, Unsupported},
    rules_file, say, say_json,
    terminal::warn_once,
};

/// Set access rules, retention rules, settings, upstreams and the archive from one file
///
/// The file is a TOML document without secrets, so it can be kept in version control.
/// The command shows the differences, and changes nothing if any part is invalid.
/// Sections that the file omits stay as they are, and tokens are never changed.
///
/// Examples:
///   weir apply --print > cluster.toml
///   weir apply cluster.toml --dry-run
///   weir apply cluster.toml
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Apply {
    /// The document; - for standard input
    #[arg(required_unless_present = "print")]
    file: Option<PathBuf>,
    /// Print the cluster's current configuration as such a document
    #[arg(long, conflicts_with_all = ["file", "dry_run", "yes"])]
    print: bool,
    /// Check the document and show the differences, but change nothing
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// Confirm changes that widen anonymous access, retain less, replace an issuer's keys, or remove
    /// your admin permission
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    node: NodeArgs,
}

impl Apply {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match &self.file {
            Some(file) => self.apply(file).await?,
            None => {
                let text = print::current_document(&self.node).await?;
                self.output
                    .report(text.trim_end(), &json!({ "text": text }));
            }
        }
        Ok(())
    }

    async fn apply(&self, file: &Path) -> anyhow::Result<()> {
        let text = rules_file::read_text(file)?;
        let document = ClusterDocument::parse(&text, file.parent().unwrap_or(file))?;
        let warnings = document.warnings();
        let request = ApplyRequest {
            dry_run: self.dry_run,
            confirmed: self.yes,
            ..document.into_request()?
        };
        let mut response = call(&self.node, request).await?;
        response.warnings.extend(warnings);
        report(&response, self.output);
        ensure!(
            response.applied || self.dry_run || response.risks.is_empty(),
            "these changes need confirmation; to apply them, repeat the command with --yes"
        );
        Ok(())
    }
}

/// Sends the request, and waits for its result.
pub(super) async fn call(node: &NodeArgs, request: ApplyRequest) -> anyhow::Result<ApplyResponse> {
    let Some(updates) = node.admin().await?.apply(request).await.if_implemented()? else {
        // This fails with its own advice if the address serves no admin commands at all.
        node.status().await?;
        bail!("{}", Unsupported::Apply);
    };
    let mut updates = updates.into_inner();
    let mut last = None;
    while let Some(update) = archive::next(&mut updates).await? {
        last = Some(update);
    }
    // Messages without parts only show that the node is still working.
    last.filter(|it| !it.parts.is_empty())
        .context("the node sent no result")
}

/// Prints the diff, and whether it was applied.
pub(super) fn report(response: &ApplyResponse, output: Output) {
    let is_changed = response.parts.iter().any(|part| part.changed);
    if output.json {
        let part = |it: &Part| {
            json!({
                "name": it.name,
                "changed": it.changed,
                "removed": it.removed,
                "added": it.added,
            })
        };
        return say_json(&json!({
            "changed": is_changed,
            "applied": response.applied,
            "parts": Vec::from_iter(response.parts.iter().map(part)),
            "risks": response.risks,
            "effects": response.effects,
            "warnings": response.warnings,
            "fingerprint": response.fingerprint,
        }));
    }
    for warning in &response.warnings {
        warn_once(warning);
    }
    for part in &response.parts {
        let outcome = match (part.changed, response.applied) {
            (false, _) => "unchanged",
            (true, true) => "changed",
            (true, false) => "would change",
        };
        say(format_args!("{}: {outcome}", part.name));
        for (sign, lines) in [('-', &part.removed), ('+', &part.added)] {
            lines
                .iter()
                .for_each(|it| say(format_args!("  {sign} {it}")));
        }
    }
    for effect in &response.effects {
        say(format_args!("effect: {effect}"));
    }
    let label = if response.applied {
        "Confirmed"
    } else {
        "Needs --yes"
    };
    for risk in &response.risks {
        say(format_args!("{label}: {risk}"));
    }
    if let Some(fingerprint) = &response.fingerprint {
        say(format_args!(
            "Backups are signed, and the fingerprint is {fingerprint}.\n\
             Keep it outside the cluster and the bucket, and pass it to restores as --fingerprint."
        ));
    }
    if is_changed && !response.applied {
        say("Nothing was applied.");
    }
}
