//! `weir check-config`: validates and prints a configuration file.

use std::process::ExitCode;

use clap::Args;

use super::{ConfigArgs, say, terminal::note};
use crate::tls::{ClusterCa, Tls};

/// Check a configuration file and print it with every default filled in
///
/// Reports all faults at once, each with its line, key and the expected value. Reads the
/// files of [tls], too.
///
/// Example: weir check-config --config /etc/weir/weir.toml
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct CheckConfig {
    #[command(flatten)]
    config: ConfigArgs,
}

impl CheckConfig {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let config = self.config.load()?;
        // With tls.names, any certificate will do to check the other files.
        let issue = |names| ClusterCa::create()?.issue_for_clients(names);
        let issued = config.certificate_names().map(issue).transpose()?;
        if let Some(warning) = Tls::load(&config.tls, issued)?.and_then(|tls| tls.warning()) {
            note(&format!("warning: {warning}"));
        }
        say(config.to_toml().trim_end());
        Ok(ExitCode::SUCCESS)
    }
}
