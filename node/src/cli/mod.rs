//! The commands of the `weir` binary, one a file.
//!
//! Commands write their result to standard output, and progress and errors to
//! standard error. The exit status is 0 on success, 1 on failure and 2 for wrong
//! arguments; `weir fsck`, `weir blob purge` and `weir status --check` have more.

mod access;
mod action_cache;
mod admin_client;
mod backup;
mod blob;
mod certs;
mod check_config;
mod client;
mod client_config;
mod create;
mod dev;
mod export;
mod finalize;
mod fsck;
mod get;
mod import;
mod init;
mod join;
mod key_value;
mod manuals;
mod node;
mod plan;
mod ready;
mod recover;
mod refs;
mod retention;
mod rules_file;
mod scrub;
mod serve;
mod settings;
mod status;
mod support;
mod tail;
mod terminal;
mod times;
mod token;
mod whoami;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::{Args, Parser, Subcommand};
use rustix::fs::Mode;

use crate::config::{Config, ConfigError};

/// A replicated cache cluster for BuildStream, Bazel, Buck2, recc and Pants.
///
/// To try it, run `weir dev`: a cluster of three nodes on this machine.
///
/// For a real cluster, write a weir.toml for each machine. Then run `weir init` and
/// `weir serve` on the first machine, `weir join` and `weir serve` on the others.
#[derive(Parser)]
#[command(name = "weir", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Dev(dev::Dev),
    Serve(serve::Serve),
    Init(init::Init),
    Join(join::Join),
    Token(token::Token),
    Status(status::Status),
    Tail(tail::Tail),
    Ready(ready::Ready),
    Node(node::Node),
    Plan(plan::Plan),
    Settings(settings::Settings),
    Ref(refs::Refs),
    Blob(blob::Blob),
    Ac(action_cache::ActionCache),
    Kv(key_value::KeyValue),
    Retention(retention::Retention),
    Access(access::Access),
    Scrub(scrub::Scrub),
    Finalize(finalize::Finalize),
    Backup(backup::Backup),
    Restore(backup::Restore),
    Recover(recover::Recover),
    Import(import::Import),
    ClientConfig(client_config::ClientConfig),
    Whoami(whoami::Whoami),
    Get(get::Get),
    CheckConfig(check_config::CheckConfig),
    Certs(certs::Certs),
    Fsck(fsck::Fsck),
    Support(support::Support),
    Completions(manuals::Completions),
    Man(manuals::Man),
}

/// Arguments of commands that read a configuration file.
#[derive(Args, Clone)]
struct ConfigArgs {
    /// The node's configuration file
    #[arg(
        long,
        short,
        value_name = "FILE",
        env = "WEIR_CONFIG",
        default_value = "weir.toml"
    )]
    config: PathBuf,

    /// Override a key of the file (may be repeated)
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
}

/// Arguments of commands that call a cluster.
#[derive(Args, Clone)]
struct NodeArgs {
    /// Admin address of any node of the cluster
    #[arg(
        long,
        global = true,
        value_name = "URL",
        env = "WEIR_NODE",
        default_value = "http://127.0.0.1:8982"
    )]
    node: String,

    /// PEM file with the CA of that node's certificate, if it is none that this machine
    /// trusts anyway
    #[arg(long, global = true, value_name = "FILE", env = "WEIR_CA")]
    ca: Option<PathBuf>,

    /// Token of the access rules, for a node on another machine
    #[arg(
        long,
        global = true,
        value_name = "TOKEN",
        env = "WEIR_TOKEN",
        hide_env_values = true
    )]
    token: Option<String>,
}

impl ConfigArgs {
    fn load(&self) -> Result<Config, ConfigError> {
        Config::load(&self.config, &self.overrides)
    }
}

/// Parses the arguments and runs the command.
#[must_use]
pub fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Dev(command) => command.run(),
        Command::Serve(command) => command.run(),
        Command::Init(command) => command.run(),
        Command::Join(command) => command.run(),
        Command::Token(command) => command.run(),
        Command::Status(command) => command.run(),
        Command::Tail(command) => command.run(),
        Command::Ready(command) => command.run(),
        Command::Node(command) => command.run(),
        Command::Plan(command) => command.run(),
        Command::Settings(command) => command.run(),
        Command::Ref(command) => command.run(),
        Command::Blob(command) => command.run(),
        Command::Ac(command) => command.run(),
        Command::Kv(command) => command.run(),
        Command::Retention(command) => command.run(),
        Command::Access(command) => command.run(),
        Command::Scrub(command) => command.run(),
        Command::Finalize(command) => command.run(),
        Command::Backup(command) => command.run(),
        Command::Restore(command) => command.run(),
        Command::Recover(command) => command.run(),
        Command::Import(command) => command.run(),
        Command::ClientConfig(command) => command.run(),
        Command::Whoami(command) => command.run(),
        Command::Get(command) => command.run(),
        Command::CheckConfig(command) => command.run(),
        Command::Certs(command) => command.run(),
        Command::Fsck(command) => command.run(),
        Command::Support(command) => command.run(),
        Command::Completions(command) => command.run(),
        Command::Man(command) => command.run(),
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Keeps the files that this process creates from other users of the machine: a data
/// directory has keys, and what people have built.
fn create_files_for_owner_alone() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Prints an error and its causes to standard error.
#[allow(clippy::print_stderr, reason = "the command line's own output")]
fn print_error(error: &anyhow::Error) {
    eprintln!("weir: {error:#}");
}

/// Prints a line to standard output.
#[allow(clippy::print_stdout, reason = "the command line's own output")]
fn say(text: impl std::fmt::Display) {
    use std::io::Write;
    // A closed pipe (`weir status | head`) is no error.
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Parses a duration: a number with `s`, `m`, `h` or `d`.
fn duration(text: &str) -> Result<Duration, String> {
    let refuse = || format!("{text:?}: expected a number with s, m, h or d, e.g. 30m");
    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .ok_or_else(refuse)?;
    let (number, unit) = text.split_at(digits);
    let unit_seconds = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3_600,
        "d" => 86_400,
        _ => return Err(refuse()),
    };
    let number: u64 = number.parse().map_err(|_| refuse())?;
    let seconds = number.checked_mul(unit_seconds).ok_or_else(refuse)?;
    Ok(Duration::from_secs(seconds))
}

/// Runs a future on a runtime of one thread, for commands that make a few calls.
fn block_on<F: Future>(future: F) -> anyhow::Result<F::Output> {
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(future))
}
