//! `weir check-config`: validates a configuration with the files that it names, and prints it.

mod machine;

use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::json;
use weir_auth::{access::Access, tls};
use weir_core::text_file;
use weir_daemon::config::{Config, ConfigError};
use weir_metadata::Settings;
use weir_net::outbound::Outbound;
use weir_replication::retention::rules::Rules;

use crate::cli::{
    ConfigArgs, Output, say, say_json,
    shared::{
        rules_file,
        runner::Exit,
        settings::{self, apply_setting},
        terminal::note,
        variables,
    },
};

/// Check a configuration file and print it with every default filled in
///
/// Errors are problems that stop a node; all are reported together, each with its
/// line, key and expected value. Warnings are for values that a node accepts, but
/// that lock clients out or are probably mistakes. The command also reads the files
/// in [tls] and the WEIR_ variables, so run it as the node's user, on its machine.
/// Exits with 1 on errors.
///
/// Examples:
///   weir check-config --config /etc/weir/weir.toml
///   weir check-config --strict --access access.toml --retention retention.toml
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct CheckConfig {
    #[command(flatten)]
    config: ConfigArgs,
    /// Also check these access rules
    #[arg(long, env = "WEIR_ACCESS", value_name = "FILE")]
    access: Option<PathBuf>,
    /// Also check these retention rules
    #[arg(long, value_name = "FILE")]
    retention: Option<PathBuf>,
    /// Also check these cluster settings
    #[arg(
        long = "setting",
        env = "WEIR_SETTINGS",
        value_name = "NAME=VALUE,...",
        value_delimiter = ','
    )]
    settings: Vec<String>,
    /// Exit with 1 on warnings, too
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Default, Serialize)]
struct Findings {
    errors: Vec<String>,
    warnings: Vec<String>,
}

impl CheckConfig {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut findings = Findings::default();
        let config = findings.check_config(self.config.load_quietly());
        findings.warnings.extend(variables::misspelt());
        findings.check_settings(&self.settings);
        if let Some(file) = &self.access {
            findings.check_rules(file, |text| {
                // A copy from `weir access` may name tokens that only its cluster has.
                let is_copy = rules_file::split(text).is_ok_and(|(_, revision)| revision.is_some());
                let rules = if is_copy {
                    Access::read(text)
                } else {
                    Access::parse(text)
                };
                rules.map(|rules| rules.warnings())
            });
        }
        if let Some(file) = &self.retention {
            findings.check_rules(file, |text| {
                Rules::parse(text).map(|rules| rules.warnings().to_vec())
            });
        }

        let Findings { errors, warnings } = findings;
        let is_ok = errors.is_empty() && (warnings.is_empty() || !self.strict);
        if self.output.json {
            say_json(&json!({
                "ok": is_ok, "errors": errors, "warnings": warnings, "config": config,
            }));
        } else {
            for warning in warnings {
                note(&format!("warning: {warning}"));
            }
            match config.filter(|_| errors.is_empty()) {
                Some(config) => say(config.to_toml().trim_end()),
                None => bail!(ConfigError::summary(&errors)),
            }
        }
        ensure!(is_ok, Exit::FAILURE);
        Ok(())
    }
}

impl Findings {
    fn check_config(&mut self, loaded: Result<Config, ConfigError>) -> Option<Config> {
        let config = match loaded {
            Ok(config) => config,
            Err(ConfigError { faults }) => {
                self.errors.extend(faults.iter().map(ToString::to_string));
                return None;
            }
        };
        let warnings = config.warnings.iter().map(ToString::to_string);
        self.warnings.extend(warnings);
        let tls = tls::check(&config.tls);
        self.errors.extend(tls.errors);
        self.warnings.extend(tls.warnings);
        let outbound = Outbound::of_node(&config.outbound).err();
        self.errors
            .extend(outbound.map(|error| format!("{error:#}")));
        self.warnings.extend(machine::warnings(&config));
        Some(config)
    }

    fn check_settings(&mut self, assignments: &[String]) {
        let mut settings = Settings::default();
        for text in assignments.iter().filter(|text| !text.is_empty()) {
            let error = apply_setting(&mut settings, text).err();
            self.errors.extend(error.map(|error| error.to_string()));
        }
        self.warnings.extend(settings::warnings(assignments));
        let error = settings.check().err();
        self.errors
            .extend(error.map(|reason| format!("settings: {reason}")));
    }

    /// Checks a rules file with `check`, which returns the warnings of a valid document or else the
    /// error.
    fn check_rules<E: ToString>(
        &mut self,
        file: &Path,
        check: impl FnOnce(&str) -> Result<Vec<String>, E>,
    ) {
        let located = |text: String| format!("{}: {text}", file.display());
        let text = text_file::read(file).map_err(|error| format!("cannot be read: {error}"));
        match text.and_then(|text| check(&text).map_err(|error| error.to_string())) {
            Ok(warnings) => self.warnings.extend(warnings.into_iter().map(located)),
            Err(error) => self.errors.push(located(error)),
        }
    }
}
