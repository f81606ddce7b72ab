//! Reads a TOML table as the arguments of a command, so that a section of the document has the same
//! names, defaults and checks as `weir upstream add` or `weir archive set`.

use std::{ffi::OsString, path::Path};

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Arg, Args, Command};
use toml::{Table, Value};

use crate::cli::shared::ca_option::is_pem;

/// Options that request a one-time action. A document is applied repeatedly, so it must not contain
/// them.
const ACTIONS: [&str; 5] = [
    "take_over",
    "read_only",
    "new_key",
    "discard_later_history",
    "replace",
];

/// Options that name a file on this machine. All other paths are on the nodes.
const LOCAL_FILES: [&str; 2] = ["upstream_ca", "bucket_ca"];

pub(super) fn parse<T: Args>(table: &Table, directory: &Path) -> anyhow::Result<T> {
    let command = T::augment_args(Command::new("section").no_binary_name(true));
    let mut words = Vec::new();
    for (key, value) in table {
        let argument = find(&command, key)?;
        let Some(name) = argument.get_long() else {
            continue;
        };
        if argument.get_action().takes_values() {
            let mut word = OsString::from(format!("--{name}="));
            word.push(value_text(argument, value, directory)?);
            words.push(word);
        } else if value
            .as_bool()
            .with_context(|| format!("{key}: expected true or false"))?
        {
            words.push(format!("--{name}").into());
        }
    }
    words.push("--".into());
    for argument in command.get_positionals() {
        let key = argument.get_id().as_str();
        let value = table
            .get(key)
            .with_context(|| format!("the key {key} is missing"))?;
        words.push(value_text(argument, value, directory)?);
    }
    let matches = command.try_get_matches_from(words).map_err(|error| {
        // Only the first paragraph of clap's error applies; the others show the command-line usage.
        let text = error.to_string();
        let cause = text.split("\n\n").next().unwrap_or_default();
        anyhow!("{}", cause.trim_start_matches("error: ").trim_end())
    })?;
    Ok(T::from_arg_matches(&matches)?)
}

fn find<'a>(command: &'a Command, key: &str) -> anyhow::Result<&'a Arg> {
    let id = key.replace('-', "_");
    let Some(argument) = command
        .get_arguments()
        .find(|arg| arg.get_id().as_str() == id)
    else {
        let known = command.get_arguments().map(|arg| arg.get_id().as_str());
        let known: Vec<_> = known.filter(|id| !ACTIONS.contains(id)).collect();
        bail!("unknown key {key:?}; expected one of {}", known.join(", "));
    };
    ensure!(
        !ACTIONS.contains(&&*id),
        "{key} is a one-time action, so only the section's own command accepts it; see `weir \
         archive set --help` or `weir upstream add --help`"
    );
    Ok(argument)
}

fn value_text(argument: &Arg, value: &Value, directory: &Path) -> anyhow::Result<OsString> {
    let key = argument.get_id().as_str();
    Ok(match value {
        Value::String(text) if text.contains("PRIVATE KEY-----") => {
            bail!("{key} contains a private key, and the document must have no secrets")
        }
        Value::String(file) if LOCAL_FILES.contains(&key) && !file.is_empty() && !is_pem(file) => {
            directory.join(file).into()
        }
        Value::String(text) => text.into(),
        Value::Integer(number) => number.to_string().into(),
        other => bail!("{key}: expected a string, found {}", other.type_str()),
    })
}
