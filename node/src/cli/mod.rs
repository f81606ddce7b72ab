//! The commands of the `weir` binary, one per module.
//!
//! Commands write their result to standard output, and progress and errors to
//! standard error. The exit status is 0 on success, 1 on failure and 2 for wrong
//! arguments; `weir fsck`, `weir blob purge` and `weir status --check` have more.

mod access;
mod action_cache;
mod admin_client;
mod apply;
mod archive;
mod backup;
mod blob;
mod blob_directory;
mod ca_option;
mod certs;
mod check_config;
mod client_config;
mod client_token;
mod cluster_ca;
mod connection;
mod create;
mod dev;
mod doctor;
mod errors;
mod export;
mod finalize;
mod fsck;
mod get;
mod history;
mod identity;
mod import;
mod init;
mod join;
mod key_value;
mod login;
mod manuals;
mod node;
mod overview;
mod plan;
mod ready;
mod recover;
#[cfg(test)]
mod reference_pages;
mod refs;
mod removal;
mod retention;
mod revert;
mod rules_file;
mod runner;
mod scrub;
mod serve;
mod settings;
mod status;
mod support;
mod tail;
mod terminal;
mod times;
mod token;
mod upstream;
mod variables;
mod waiting;
mod whoami;

use std::{path::PathBuf, process::ExitCode};

use clap::{Args, FromArgMatches, Parser, Subcommand};
use futures::FutureExt;
use rustix::fs::Mode;
use weir_core::types::units::parse_duration as duration;

#[doc(hidden)]
pub use self::apply::document::ClusterDocument;
pub use self::connection::{Authorization, CredentialArgs, Dialer, DialerError};
#[cfg(any(test, fuzzing))]
pub(crate) use self::refs::key_list;
use weir_net::outbound::Outbound;

use self::{
    connection::NodeArgs,
    terminal::{Output, say, say_json},
};
use crate::config::{Config, ConfigError};

/// A replicated cache cluster for BuildStream, Bazel and other build tools.
///
/// To try it, run `weir dev`: a cluster of three nodes on this machine.
///
/// For a real cluster, write a weir.toml for each machine. Then run `weir init --secure`
/// and `weir serve` on the first machine, `weir join` and `weir serve` on the others.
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
    #[command(mut_args = token::hide_writing)]
    JoinToken(token::Token),
    ClientToken(client_token::ClientToken),
    #[command(hide = true)]
    Token(token::Token),
    #[command(hide = true)]
    PushToken(create::PushToken),
    Status(status::Status),
    Tail(tail::Tail),
    Ready(ready::Ready),
    Node(node::Node),
    Plan(plan::Plan),
    Settings(settings::Settings),
    Apply(apply::Apply),
    Ref(refs::Refs),
    History(history::History),
    Revert(revert::Revert),
    Blob(blob::Blob),
    Ac(action_cache::ActionCache),
    Kv(key_value::KeyValue),
    Retention(retention::Retention),
    Upstream(upstream::Upstream),
    Archive(archive::Archive),
    Access(access::Access),
    Scrub(scrub::Scrub),
    Finalize(finalize::Finalize),
    Backup(backup::Backup),
    Restore(backup::Restore),
    Recover(recover::Recover),
    Import(import::Import),
    ClientConfig(client_config::ClientConfig),
    Doctor(doctor::Doctor),
    Login(login::Login),
    Whoami(whoami::Whoami),
    Get(get::Get),
    CheckConfig(check_config::CheckConfig),
    Certs(certs::Certs),
    ClusterCa(cluster_ca::ClusterCa),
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

impl ConfigArgs {
    /// Loads the configuration, and prints its warnings.
    fn load(&self) -> Result<Config, ConfigError> {
        let config = self.load_quietly()?;
        for warning in &config.warnings {
            terminal::warn_once(&warning.to_string());
        }
        Ok(config)
    }

    fn load_quietly(&self) -> Result<Config, ConfigError> {
        Config::load(&self.config, &self.overrides)
    }
}

/// Parses the arguments and runs the command.
#[must_use]
pub fn main() -> ExitCode {
    crate::panics::abort_on_panic(crate::panics::to_stderr);
    let parsed = Cli::from_arg_matches(&overview::command().get_matches());
    let cli = parsed.unwrap_or_else(|error| error.exit());
    runner::finish(run(cli.command))
}

fn run(command: Command) -> anyhow::Result<()> {
    Outbound::of_command()?.install();
    runner::run(match command {
        // A node builds its own runtime.
        Command::Serve(command) => return command.run(),
        Command::Import(command) => return runner::run_on_all_cores(command.run().boxed_local()),

        // These commands use only local files, and need no runtime.
        Command::PushToken(command) => return command.run(),
        Command::CheckConfig(command) => return command.run(),
        Command::Fsck(command) => return command.run(),
        Command::Completions(command) => return command.run(),
        Command::Man(command) => return command.run(),

        Command::Dev(command) => command.run().boxed_local(),
        Command::Init(command) => command.run().boxed_local(),
        Command::Join(command) => command.run().boxed_local(),
        Command::JoinToken(command) | Command::Token(command) => command.run().boxed_local(),
        Command::ClientToken(command) => command.run().boxed_local(),
        Command::Status(command) => command.run().boxed_local(),
        Command::Tail(command) => command.run().boxed_local(),
        Command::Ready(command) => command.run().boxed_local(),
        Command::Node(command) => command.run().boxed_local(),
        Command::Plan(command) => command.run().boxed_local(),
        Command::Settings(command) => command.run().boxed_local(),
        Command::Apply(command) => command.run().boxed_local(),
        Command::Ref(command) => command.run().boxed_local(),
        Command::History(command) => command.run().boxed_local(),
        Command::Revert(command) => command.run().boxed_local(),
        Command::Blob(command) => command.run().boxed_local(),
        Command::Ac(command) => command.run().boxed_local(),
        Command::Kv(command) => command.run().boxed_local(),
        Command::Retention(command) => command.run().boxed_local(),
        Command::Upstream(command) => command.run().boxed_local(),
        Command::Archive(command) => command.run().boxed_local(),
        Command::Access(command) => command.run().boxed_local(),
        Command::Scrub(command) => command.run().boxed_local(),
        Command::Finalize(command) => command.run().boxed_local(),
        Command::Backup(command) => command.run().boxed_local(),
        Command::Restore(command) => command.run().boxed_local(),
        Command::Recover(command) => command.run().boxed_local(),
        Command::ClientConfig(command) => command.run().boxed_local(),
        Command::Doctor(command) => command.run().boxed_local(),
        Command::Login(command) => command.run().boxed_local(),
        Command::Whoami(command) => command.run().boxed_local(),
        Command::Get(command) => command.run().boxed_local(),
        Command::Certs(command) => command.run().boxed_local(),
        Command::ClusterCa(command) => command.run().boxed_local(),
        Command::Support(command) => command.run().boxed_local(),
    })
}

/// Makes the files that this process creates unreadable for other users, because a data directory
/// contains keys and build results.
fn create_files_for_owner_alone() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// Every command without subcommands, with the long names of its options.
    fn commands() -> Vec<(String, Vec<String>)> {
        fn walk(path: &str, command: &clap::Command, found: &mut Vec<(String, Vec<String>)>) {
            if !command.has_subcommands() {
                let options = command.get_arguments().filter_map(|arg| arg.get_long());
                found.push((path.trim().into(), options.map(str::to_owned).collect()));
            }
            for sub in command
                .get_subcommands()
                .filter(|sub| sub.get_name() != "help")
            {
                walk(&format!("{path} {}", sub.get_name()), sub, found);
            }
        }
        let (mut root, mut found) = (Cli::command(), Vec::new());
        root.build();
        walk("", &root, &mut found);
        found
    }

    #[test]
    fn every_command_that_reports_something_has_json() {
        let without = commands().into_iter();
        let without = without.filter(|(_, options)| !options.contains(&"json".into()));
        let without: Vec<_> = without.map(|(path, _)| path).collect();
        // They run nodes, respond with an exit code, or have a format of their own.
        assert_eq!(
            without,
            [
                "dev",
                "serve",
                "client-token write",
                "ready",
                "ref log",
                "ref get",
                "get",
                "completions",
                "man"
            ]
        );
    }

    #[test]
    fn every_command_that_deletes_has_dry_run_and_yes() {
        let mut deleting = commands();
        deleting.retain(|(path, _)| {
            let verb = path.rsplit(' ').next().unwrap();
            // `weir plan` is a preview itself.
            [
                "rm", "remove", "purge", "clear", "recover", "unpin", "revoke", "revert",
            ]
            .contains(&verb)
                && !path.starts_with("plan")
        });
        assert!(deleting.len() >= 14, "{deleting:?}");
        for (path, options) in deleting {
            for option in ["dry-run", "yes"] {
                assert!(options.contains(&option.into()), "{path} lacks --{option}");
            }
        }
    }

    #[test]
    fn every_command_that_calls_a_node_has_all_credential_options() {
        let mut calling = commands();
        calling.retain(|(path, options)| {
            options.contains(&"node".into()) || ["doctor", "whoami", "import"].contains(&&**path)
        });
        assert!(calling.len() > 40, "{calling:?}");
        for (path, options) in calling {
            for option in ["ca", "token", "token-file", "cert", "key"] {
                assert!(options.contains(&option.into()), "{path} lacks --{option}");
            }
        }
    }
}
