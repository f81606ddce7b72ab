//! `weir apply`: configures the cluster from one document.

pub(crate) mod document;
mod options;
mod print;

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use weir_proto::cluster::ApplyRequest;

use self::document::ClusterDocument;
use crate::cli::{
    NodeArgs, Output,
    shared::{
        changes::{call, report},
        confirmation::Confirmation,
        rules_file,
    },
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
pub(crate) struct Apply {
    /// The document; - for standard input
    #[arg(required_unless_present = "print")]
    file: Option<PathBuf>,
    /// Print the cluster's current configuration as such a document
    #[arg(long, conflicts_with_all = ["file", "dry_run", "yes"])]
    print: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    node: NodeArgs,
}

impl Apply {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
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
            dry_run: self.confirmation.dry_run,
            confirmed: self.confirmation.yes,
            ..document.into_request()?
        };
        let mut response = call(&self.node, request.clone()).await?;
        response.warnings.extend(warnings);
        report(&response, self.output);
        if !(response.applied || request.dry_run || response.risks.is_empty()) {
            self.confirmation.ask("these changes need confirmation")?;
            let request = ApplyRequest {
                confirmed: true,
                ..request
            };
            report(&call(&self.node, request).await?, self.output);
        }
        Ok(())
    }
}
