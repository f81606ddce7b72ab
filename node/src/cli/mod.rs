//! The commands of the `weir` binary, one per module, in the groups of `weir --help`.
//!
//! No command imports another. A group exports only the arguments of its commands. Code that
//! several of them need is in `shared`, or in `founding` if it creates a node.
//!
//! Commands write their result to standard output, and progress and errors to
//! standard error. The exit status is 0 on success, 1 on failure and 2 for wrong
//! arguments; `weir fsck`, `weir blob purge` and `weir status --check` have more.

mod cluster;
mod connect;
mod contents;
mod diagnose;
mod founding;
mod overview;
mod recovery;
#[cfg(test)]
mod reference_pages;
mod run;
mod scripts;
mod security;
mod shared;

use std::{path::PathBuf, process::ExitCode};

use clap::{Args, FromArgMatches, Parser, Subcommand};
use futures::FutureExt;
use rustix::fs::Mode;
use weir_core::types::units::parse_duration as duration;
use weir_daemon::config::{Config, ConfigError};
use weir_net::outbound::Outbound;

use self::shared::{
    connection::NodeArgs,
    runner,
    terminal::{self, Output, say, say_json},
};

pub use self::cluster::ClusterDocument;
#[cfg(any(test, fuzzing))]
pub(crate) use self::contents::key_list;
pub use self::shared::connection::{Authorization, CredentialArgs, Dialer, DialerError};

/// A replicated cache cluster for BuildStream, Bazel and other build tools.
///
/// To try it, run `weir dev`: a cluster of three nodes on this machine.
///
/// For a real cluster, write a weir.toml on each machine with the host names that clients use:
///   tls.names = ["cache.example"]
/// Run `weir init` and `weir serve` on the first machine, and `weir join` and `weir serve` on the
/// others. The cluster is private, so give each client a token and the CA:
///   weir client-token create ci --may push > token
///   weir client-config --print-ca > ca.pem
#[derive(Parser)]
#[command(name = "weir", version, verbatim_doc_comment, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Dev(run::Dev),
    Serve(run::Serve),
    Init(run::Init),
    Join(run::Join),
    JoinToken(security::JoinToken),
    ClientToken(security::ClientToken),
    Status(diagnose::Status),
    Tail(diagnose::Tail),
    Ready(scripts::Ready),
    Node(cluster::Node),
    Plan(cluster::Plan),
    Settings(cluster::Settings),
    Apply(cluster::Apply),
    Ref(contents::Refs),
    History(security::History),
    Revert(security::Revert),
    Blob(contents::Blob),
    Ac(contents::ActionCache),
    Kv(contents::KeyValue),
    Retention(contents::Retention),
    Upstream(contents::Upstream),
    Archive(recovery::Archive),
    Access(security::Access),
    Scrub(diagnose::Scrub),
    Finalize(cluster::Finalize),
    Backup(recovery::Backup),
    Restore(recovery::Restore),
    Recover(recovery::Recover),
    Import(contents::Import),
    ClientConfig(connect::ClientConfig),
    Proxy(connect::Proxy),
    Doctor(connect::Doctor),
    Login(connect::Login),
    Whoami(connect::Whoami),
    Get(scripts::Get),
    CheckConfig(run::CheckConfig),
    Certs(security::Certs),
    ClusterCa(security::ClusterCa),
    Fsck(diagnose::Fsck),
    Support(diagnose::Support),
    Completions(scripts::Completions),
    Man(scripts::Man),
}

/// Arguments of commands that read a configuration file.
#[derive(Args, Clone)]
pub(crate) struct ConfigArgs {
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
pub fn main() -> ExitCode {
    weir_daemon::panics::abort_on_panic(weir_daemon::panics::to_stderr);
    let parsed = Cli::from_arg_matches(&overview::command().get_matches());
    let cli = parsed.unwrap_or_else(|error| error.exit());
    runner::finish(run(cli.command))
}

fn run(command: Command) -> anyhow::Result<()> {
    Outbound::of_command()?.install();
    // These run programs that would inherit the umask, or write files that are meant for others.
    let writes_for_others = matches!(
        command,
        Command::Proxy(_)
            | Command::ClientToken(_)
            | Command::Certs(_)
            | Command::Man(_)
            | Command::Completions(_)
    );
    if !writes_for_others {
        // Data directories, backups and exports contain keys and build results.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
    }
    runner::run(match command {
        // A node builds its own runtime.
        Command::Serve(command) => return command.run(),
        Command::Proxy(command) => return runner::run_on_all_cores(command.run().boxed_local()),
        Command::Import(command) => return runner::run_on_all_cores(command.run().boxed_local()),

        // These commands use only local files, and need no runtime.
        Command::CheckConfig(command) => return command.run(),
        Command::Certs(command) => return command.run(),
        Command::Fsck(command) => return command.run(),
        Command::Completions(command) => return command.run(),
        Command::Man(command) => return command.run(),

        Command::Dev(command) => command.run().boxed_local(),
        Command::Init(command) => command.run().boxed_local(),
        Command::Join(command) => command.run().boxed_local(),
        Command::JoinToken(command) => command.run().boxed_local(),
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
        Command::ClusterCa(command) => command.run().boxed_local(),
        Command::Support(command) => command.run().boxed_local(),
    })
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
        let mut root = Cli::command();
        let mut found = Vec::new();
        root.build();
        walk("", &root, &mut found);
        found
    }

    #[test]
    fn no_command_is_hidden_or_has_a_hidden_alias() {
        let mut pending = vec![Cli::command()];
        while let Some(command) = pending.pop() {
            let name = command.get_name();
            assert!(!command.is_hide_set(), "{name} is hidden");
            assert_eq!(command.get_aliases().next(), None, "{name}");
            for arg in command.get_arguments() {
                let aliases = arg.get_aliases().unwrap_or_default();
                assert!(aliases.is_empty(), "{name} accepts {aliases:?}");
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }

    /// Whoever passes a name means a client token, and must not revoke all join tokens instead.
    #[test]
    fn revoking_join_tokens_takes_no_name() {
        assert!(Cli::try_parse_from(["weir", "join-token", "revoke"]).is_ok());
        assert!(Cli::try_parse_from(["weir", "join-token", "revoke", "ci"]).is_err());
    }

    #[test]
    fn every_command_that_reports_something_has_json() {
        let without = commands().into_iter();
        let without = without.filter(|(_, options)| !options.contains(&"json".into()));
        let without: Vec<_> = without.map(|(path, _)| path).collect();
        // They run servers, respond with an exit code, or have a format of their own.
        assert_eq!(
            without,
            [
                "dev",
                "serve",
                "client-token write",
                "ready",
                "ref log",
                "ref get",
                "proxy",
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
