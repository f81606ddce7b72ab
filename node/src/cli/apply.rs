//! `weir apply`: configures the cluster from one document.

pub(super) mod document;
mod options;
mod print;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;
use tonic::Code;
use weir_proto::cluster::{ApplyRequest, ApplyResponse, apply_response::Part};

use self::document::ClusterDocument;
use super::{
    NodeArgs, Output, admin_client, archive, block_on, rules_file, say, say_json,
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
    /// Confirm changes that widen anonymous access, retain less, or remove your admin permission
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    node: NodeArgs,
}

impl Apply {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match &self.file {
            Some(file) => self.apply(file)?,
            None => {
                let text = block_on(print::current_document(&self.node))??;
                self.output
                    .report(text.trim_end(), &json!({ "text": text }));
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    fn apply(&self, file: &Path) -> anyhow::Result<()> {
        let text = rules_file::read_text(file)?;
        let document = ClusterDocument::parse(&text, file.parent().unwrap_or(file))?;
        let warnings = document.warnings();
        let request = ApplyRequest {
            dry_run: self.dry_run,
            confirmed: self.yes,
            ..document.into_request()?
        };
        let mut response = block_on(call(&self.node, request))??;
        response.warnings.extend(warnings);
        report(&response, self.output.json);
        ensure!(
            response.applied || self.dry_run || response.risks.is_empty(),
            "these changes need confirmation; to apply them, repeat the command with --yes"
        );
        Ok(())
    }
}

/// Sends the request, and waits for its result.
pub(super) async fn call(node: &NodeArgs, request: ApplyRequest) -> anyhow::Result<ApplyResponse> {
    let mut updates = match admin_client::connect(node).await?.apply(request).await {
        Err(status) if status.code() == Code::Unimplemented => {
            // This fails with its own advice if the address serves no admin commands at all.
            admin_client::status(node).await?;
            bail!("the node's release is too old for this command; nothing was changed");
        }
        updates => updates.map_err(admin_client::explain)?.into_inner(),
    };
    let mut last = None;
    while let Some(update) = archive::next(&mut updates).await? {
        last = Some(update);
    }
    // Messages without parts only show that the node is still working.
    last.filter(|it| !it.parts.is_empty())
        .context("the node sent no result")
}

/// Prints the diff, and whether it was applied.
pub(super) fn report(response: &ApplyResponse, json: bool) {
    let is_changed = response.parts.iter().any(|part| part.changed);
    if json {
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
