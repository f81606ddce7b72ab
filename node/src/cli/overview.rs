//! The text of `weir --help`: commands by task, with one short line each.

use std::fmt::Write;

use clap::{Command, CommandFactory};

use crate::cli::Cli;

type Group = (&'static str, &'static [(&'static str, &'static str)]);

#[rustfmt::skip]
const GROUPS: [Group; 8] = [
    ("Everyday", &[
        ("status", "Show the health of the cluster"),
        ("client-config", "Print the configuration of a build tool"),
        ("doctor", "Check that this machine can use the cache"),
        ("proxy", "Serve a distant cache on this machine, with fewer round trips and bytes"),
        ("ref", "List, inspect, pin and remove artifacts"),
        ("client-token", "Manage the tokens of build tools and CI"),
        ("ready", "Check that a node is ready, or wait until it is safe to stop"),
    ]),
    ("Run", &[
        ("dev", "Run a development cluster on this machine"),
        ("init", "Create a cluster, with this machine as its first node"),
        ("join", "Add this machine to a cluster"),
        ("serve", "Run a node"),
        ("check-config", "Check a node's configuration file"),
    ]),
    ("Sign in", &[
        ("login", "Sign in, and save a token for builds"),
        ("whoami", "Show your identity and permissions"),
    ]),
    ("Contents", &[
        ("ac", "Inspect and remove action results"),
        ("kv", "List and clear the key-value cache"),
        ("blob", "Erase a file from every disk"),
        ("retention", "Choose which refs are protected against eviction"),
        ("upstream", "Query other caches on a miss"),
        ("import", "Upload the directory of another cache server"),
    ]),
    ("Cluster", &[
        ("node", "List, change, drain and remove nodes"),
        ("plan", "Preview a change of nodes or settings"),
        ("settings", "Show or change the cluster settings"),
        ("apply", "Set rules, settings, upstreams and the archive from one file"),
        ("finalize", "Complete an upgrade"),
    ]),
    ("Security", &[
        ("access", "Show or change who may pull and push"),
        ("join-token", "Manage the tokens with which machines join"),
        ("history", "Show who changed refs, pins and the cluster"),
        ("revert", "Undo what one writer has changed"),
        ("certs", "Issue certificates for the client port, from a CA in a directory"),
        ("cluster-ca", "Replace the CA between the nodes"),
    ]),
    ("Backup and recovery", &[
        ("archive", "Keep releases and backups in a bucket"),
        ("backup", "Save refs, settings and rules to a file"),
        ("restore", "Load a backup into a running cluster; for a new one, see `init --restore`"),
        ("recover", "Continue with one node, after the majority is permanently lost"),
    ]),
    ("Diagnose", &[
        ("tail", "Show requests as they complete"),
        ("scrub", "Verify the blobs of running nodes"),
        ("fsck", "Check the files of a stopped node"),
        ("support", "Write a redacted bundle for a bug report"),
    ]),
];

/// Commands for scripts and other programs. The overview lists only their names.
const PLUMBING: [&str; 3] = ["get", "completions", "man"];

/// Returns the command-line definition, with the overview as its help text.
pub(crate) fn command() -> Command {
    let mut command = Cli::command();
    let heading = command.get_styles().get_header();
    let name = command.get_styles().get_literal();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    // Writing to a string cannot fail.
    for (group, commands) in GROUPS {
        let _ = writeln!(text, "\n{heading}{group}:{heading:#}");
        for (command, about) in commands {
            let _ = writeln!(text, "  {name}{command:<15}{name:#}{about}");
        }
    }
    let _ = write!(text, "\n{heading}Options:{heading:#}\n{{options}}\n\n");
    let _ = write!(
        text,
        "For scripts and other programs: {}",
        PLUMBING.join(", ")
    );
    text += "\nEach command has its own help: weir COMMAND --help\n";
    command = command.help_template(text);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overview_names_each_command_once() {
        let grouped = GROUPS.iter().flat_map(|(_, commands)| *commands);
        let mut listed: Vec<_> = grouped.map(|(name, _)| *name).chain(PLUMBING).collect();
        let root = command();
        let mut defined: Vec<_> = root.get_subcommands().map(Command::get_name).collect();
        listed.sort_unstable();
        defined.sort_unstable();
        assert_eq!(listed, defined);
    }

    #[test]
    fn the_options_of_the_connection_come_last() {
        let mut root = command();
        root.build();
        let mut commands = vec![root];
        let mut checked = 0;
        while let Some(mut command) = commands.pop() {
            let help = command.render_help().to_string();
            if command
                .get_arguments()
                .any(|arg| arg.get_id() == "ca" && arg.is_global_set())
            {
                let mut headings = help.lines().filter(|line| !line.starts_with(' '));
                assert_eq!(
                    headings.rfind(|heading| heading.ends_with(':')),
                    Some("Connection:"),
                    "{help}"
                );
                checked += 1;
            }
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(checked > 50, "only {checked} commands connect");
    }
}
