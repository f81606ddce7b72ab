//! The command reference, from the clap definitions: one section for each top-level command, with
//! the usage of its subcommands and one table of all their arguments.

use clap::{Arg, Args, Command, CommandFactory};

use super::markdown::{code, prose, table};
use crate::cli::{
    Cli, ConfigArgs,
    shared::connection::{NodeArgs, credentials::CredentialArgs},
};

/// Options that the introduction of the page covers, and that the tables leave out.
const OMITTED: [&str; 3] = ["help", "version", "json"];

/// Options that many commands share. They are listed once, and usage lines name the group.
struct Group {
    name: &'static str,
    options: Vec<Argument>,
}

/// An option or a positional argument, as a table shows it.
#[derive(Clone, PartialEq)]
struct Argument {
    syntax: String,
    description: String,
}

/// A runnable command, with the arguments that are not in a shared group.
struct CommandUsage {
    /// The words after the top-level command.
    subcommand: String,
    line: String,
    about: String,
    arguments: Vec<Argument>,
}

pub(super) fn render() -> String {
    // A group that contains another one comes first.
    let groups = [
        Group::of::<NodeArgs>("ADMIN"),
        Group::of::<CredentialArgs>("CREDENTIALS"),
        Group::of::<ConfigArgs>("CONFIG"),
    ];
    let mut root = Cli::command();
    root.build();
    let sections = subcommands(&root).map(|command| section(command, &groups));
    shared_options(&groups) + &sections.collect::<String>()
}

fn shared_options(groups: &[Group]) -> String {
    let uses = groups.iter().map(|group| (group.name, &group.options[..]));
    let rows = by_argument(uses).into_iter().map(|(argument, names)| {
        let description = argument.description.clone();
        vec![code(&argument.syntax), names.join(", "), description]
    });
    let rows: Vec<_> = rows.collect();
    "## Shared options\n\n".to_owned() + &table(&["Option", "Groups", "Description"], &rows)
}

fn section(command: &Command, groups: &[Group]) -> String {
    let name = command.get_name();
    let mut usages = Vec::new();
    collect_usages(command, &[name], groups, &mut usages);
    let mut text = format!("## weir {name}\n\n{}.\n\n```text\n", prose(&about(command)));
    for usage in &usages {
        text += &format!("{}\n", usage.line);
        if !usage.subcommand.is_empty() {
            text += &format!("    {}\n", usage.about);
        }
    }
    text + "```\n\n" + &argument_table(name, &usages)
}

fn collect_usages(
    command: &Command,
    path: &[&str],
    groups: &[Group],
    usages: &mut Vec<CommandUsage>,
) {
    if !command.is_subcommand_required_set() {
        usages.push(CommandUsage::of(command, path, groups));
    }
    for subcommand in subcommands(command) {
        let path = [path, &[subcommand.get_name()]].concat();
        collect_usages(subcommand, &path, groups, usages);
    }
}

fn argument_table(name: &str, usages: &[CommandUsage]) -> String {
    let uses = usages.iter().map(|usage| match &*usage.subcommand {
        "" => (name, &usage.arguments[..]),
        subcommand => (subcommand, &usage.arguments[..]),
    });
    let mut head = vec!["Argument", "Description"];
    if usages.len() > 1 {
        head.insert(1, "For");
    }
    let rows = by_argument(uses).into_iter().map(|(argument, users)| {
        let mut row = vec![code(&argument.syntax), argument.description.clone()];
        match usages.len() {
            1 => {}
            all if all == users.len() => row.insert(1, "all".into()),
            _ => row.insert(1, users.join(", ")),
        }
        row
    });
    table(&head, &rows.collect::<Vec<_>>())
}

/// Returns each distinct argument, in order of appearance, with the names of the commands or groups
/// that have it.
fn by_argument<'a>(
    uses: impl Iterator<Item = (&'a str, &'a [Argument])>,
) -> Vec<(&'a Argument, Vec<&'a str>)> {
    let mut rows: Vec<(&Argument, Vec<&str>)> = Vec::new();
    for (name, arguments) in uses {
        for argument in arguments {
            match rows.iter_mut().find(|(listed, _)| *listed == argument) {
                Some((_, names)) => names.push(name),
                None => rows.push((argument, vec![name])),
            }
        }
    }
    rows
}

impl Group {
    fn of<A: Args>(name: &'static str) -> Self {
        let mut command = A::augment_args(Command::new(name));
        command.build();
        let options = arguments(&command).map(Argument::of).collect();
        Self { name, options }
    }
}

impl CommandUsage {
    fn of(command: &Command, path: &[&str], groups: &[Group]) -> Self {
        let mut words = vec![format!("weir {}", path.join(" "))];
        let mut own: Vec<_> = arguments(command).collect();
        for group in groups {
            let is_shared = |arg: &Arg| group.options.contains(&Argument::of(arg));
            if own.iter().filter(|arg| is_shared(arg)).count() == group.options.len() {
                own.retain(|arg| !is_shared(arg));
                words.push(format!("[{}]", group.name));
            }
        }
        own.sort_by_key(|arg| arg.is_positional());
        let is_spelled_out = |arg: &Arg| arg.is_positional() || arg.is_required_set();
        if !own.iter().all(|arg| is_spelled_out(arg)) {
            words.push("[OPTIONS]".into());
        }
        for arg in own.iter().filter(|arg| is_spelled_out(arg)) {
            let separator = if arg.is_last_set() { "-- " } else { "" };
            words.push(format!("{separator}{arg}"));
        }
        let mut arguments: Vec<_> = own.into_iter().map(Argument::of).collect();
        // A positional argument without a description is fully described by the usage line.
        arguments.retain(|arg| !arg.description.is_empty() || arg.syntax.starts_with('-'));
        Self {
            subcommand: path[1..].join(" "),
            line: words.join(" "),
            about: about(command),
            arguments,
        }
    }
}

impl Argument {
    fn of(arg: &Arg) -> Self {
        let help = arg.get_help().map(|help| prose(&help.to_string()));
        let mut sentences = Vec::from_iter(help);
        if arg.get_action().takes_values() {
            let values = arg.get_possible_values();
            let values = values.iter().filter(|value| !value.is_hide_set());
            let values: Vec<_> = values.map(|value| code(value.get_name())).collect();
            if !values.is_empty() {
                sentences.push(format!("Values: {}", values.join(", ")));
            }
            let defaults = arg.get_default_values().iter();
            let defaults: Vec<_> = defaults.map(|value| value.to_string_lossy()).collect();
            let default = defaults.join(",");
            if !default.is_empty() && !arg.is_hide_default_value_set() {
                sentences.push(format!("Default: {}", code(&default)));
            }
        }
        if let Some(variable) = arg.get_env() {
            sentences.push(format!("Variable: {}", code(&variable.to_string_lossy())));
        }
        Self {
            syntax: match arg.get_short() {
                Some(short) if arg.get_long().is_some() => format!("-{short}, {arg}"),
                _ => arg.to_string(),
            },
            description: sentences.join(". "),
        }
    }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let all = command.get_subcommands();
    all.filter(|command| command.get_name() != "help")
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_omitted = |arg: &Arg| arg.get_long().is_some_and(|long| OMITTED.contains(&long));
    let all = command.get_arguments();
    all.filter(move |arg| !arg.is_hide_set() && !is_omitted(arg))
}

fn about(command: &Command) -> String {
    let about = command.get_about();
    let about = about.unwrap_or_else(|| panic!("{} has no description", command.get_name()));
    about.to_string().replace('\n', " ")
}
