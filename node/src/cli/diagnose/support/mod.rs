//! `weir support`: writes one redacted bundle for a bug report.

mod redact;

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, BufRead, BufReader, IsTerminal, Read, Write},
    path::PathBuf,
};

use anyhow::{Context, ensure};
use clap::Args;
use flate2::{Compression, write::GzEncoder};
use serde_json::json;
use weir_core::clock::unix_now;
use weir_proto::cluster::DiagnosticsRequest;

use self::redact::Redactor;
use crate::cli::{
    ConfigArgs, NodeArgs, Output,
    shared::{
        errors::explain,
        terminal::{json_help, note},
    },
};

/// Maximum number of lines taken from the end of a log, which amounts to a few megabytes.
const LOG_LINES: usize = 20_000;

/// Write a redacted bundle for a bug report
///
/// The archive contains the status of all nodes, the rules, and the metrics and
/// configuration of one node. Unavailable parts are listed and omitted, so the
/// command also works when the node is down.
///
/// Token hashes, comments in rules, a printed push token, credentials in URLs and IP
/// addresses are redacted. Names of hosts, instances and identities remain, as do ref
/// names in a log: read the archive before you send it.
///
/// Examples:
///   journalctl -u weir | weir support --config /etc/weir/weir.toml --log -
///   docker logs cache 2>&1 | docker exec -i cache weir support --log - -o - > weir-support.tar.gz
#[derive(Args)]
#[command(verbatim_doc_comment)]
#[command(mut_args = json_help(
    "Print the name of the archive, its files and what is missing as JSON"
))]
pub(crate) struct Support {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    config: ConfigArgs,
    /// Add the end of this log; - for standard input
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// The archive to write; - for standard output
    #[arg(
        long,
        short,
        value_name = "FILE",
        default_value = "weir-support.tar.gz"
    )]
    output: PathBuf,
    #[command(flatten)]
    format: Output,
}

/// File names with their contents.
type Files = Vec<(&'static str, String)>;

impl Support {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let to_stdout = self.output.as_os_str() == "-";
        if to_stdout {
            ensure!(
                !self.format.json,
                "--json and the archive cannot both go to standard output"
            );
            ensure!(
                !io::stdout().is_terminal(),
                "the archive is binary: redirect standard output to a file (with docker or \
                 kubectl, leave out -t)"
            );
        }
        let parts = [
            ("the status", self.status().await),
            ("metrics and rules", self.diagnostics().await),
            ("the configuration", self.configuration()),
            ("a log", self.log()),
        ];
        let mut files = Files::new();
        let mut about = system_text();
        let mut missing = Vec::new();
        for (what, part) in parts {
            match part {
                Ok(more) => files.extend(more),
                Err(error) => {
                    let reason = explain(&error);
                    note(&format!("without {what}: {reason}"));
                    about += &format!("without {what}\n");
                    missing.push(json!({ "part": what, "error": reason }));
                }
            }
        }
        files.push(("about.txt", about));
        let names: Vec<_> = files.iter().map(|(name, _)| *name).collect();
        if to_stdout {
            let written =
                write_archive(io::stdout().lock(), &files).and_then(|mut lock| lock.flush());
            written.context("cannot write to standard output")?;
            note(&format!("the archive has {}", names.join(", ")));
            return Ok(());
        }
        let output = self.output.display().to_string();
        let write = || write_archive(File::create(&self.output)?, &files)?.sync_all();
        write().with_context(|| format!("cannot write {output} (for standard output: -o -)"))?;
        let document = json!({ "archive": output, "files": names, "missing": missing });
        self.format
            .report(format_args!("{output} has {}", names.join(", ")), &document);
        Ok(())
    }

    async fn status(&self) -> anyhow::Result<Files> {
        let (status, json) = self.node.status_and_json().await?;
        let text = status.to_text() + "\n" + &status.nodes_text();
        Ok(vec![("status.txt", text), ("status.json", json)])
    }

    async fn diagnostics(&self) -> anyhow::Result<Files> {
        let mut admin = self.node.admin().await?;
        let response = admin.diagnostics(DiagnosticsRequest {}).await?.into_inner();
        Ok(vec![
            ("metrics.txt", response.metrics),
            ("access.toml", redact::rules(&response.access_rules)?),
            ("retention.toml", redact::rules(&response.retention_rules)?),
        ])
    }

    fn configuration(&self) -> anyhow::Result<Files> {
        let file = &self.config.config;
        match self.config.load() {
            Err(_) if matches!(file.try_exists(), Ok(false)) => anyhow::bail!(
                "there is no {} here; run this command on a node, or name a copy with --config",
                file.display()
            ),
            config => Ok(vec![("weir.toml", config?.to_toml())]),
        }
    }

    fn log(&self) -> anyhow::Result<Files> {
        let path = self.log.as_ref().context("name one with --log")?;
        let log: Box<dyn Read> = if path.as_os_str() == "-" {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path)?)
        };
        let mut last = VecDeque::new();
        for line in BufReader::new(log).split(b'\n') {
            last.push_back(String::from_utf8_lossy(&line?).into_owned() + "\n");
            last.drain(..last.len().saturating_sub(LOG_LINES));
        }
        Ok(vec![("log.txt", last.into_iter().collect())])
    }
}

fn system_text() -> String {
    let system = rustix::system::uname();
    let parts = [system.sysname(), system.release(), system.machine()];
    let system = parts.map(|part| part.to_string_lossy()).join(" ");
    format!("weir {} on {system}\n", env!("CARGO_PKG_VERSION"))
}

fn write_archive<W: Write>(out: W, files: &Files) -> io::Result<W> {
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    let mut redactor = Redactor::default();
    for (name, text) in files {
        let text = redactor.text(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(unix_now());
        archive.append_data(&mut header, format!("weir-support/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}
