//! Detects misspelt `WEIR_` environment variables.

use std::env;

use clap::{Command, CommandFactory};
use weir_core::types::hasher::DISABLE_VARIABLE;
use weir_daemon::config::Config;
use weir_net::outbound::{NO_PROXY_VARIABLE, PROXY_VARIABLE};

use crate::cli::Cli;

/// Returns a warning for each variable whose name is close to a known one. Other names that start
/// with `WEIR_` are ignored: scripts have their own, and Kubernetes sets some for each service.
pub(crate) fn misspelt() -> Vec<String> {
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names: Vec<_> = names.collect();
    let known = known();
    let warnings = names.iter().filter_map(|name| {
        let intended_name = intended_name(name, &known)?;
        Some(format!("{name} is ignored; did you mean {intended_name}?"))
    });
    warnings.collect()
}

/// Returns the variable names of all options, and of all keys of `weir.toml`.
fn known() -> Vec<String> {
    fn collect(command: &Command, names: &mut Vec<String>) {
        let variables = command.get_arguments().filter_map(|arg| arg.get_env());
        names.extend(variables.map(|name| name.to_string_lossy().into_owned()));
        for subcommand in command.get_subcommands() {
            collect(subcommand, names);
        }
    }
    let mut names = [
        "WEIR_LOG",
        DISABLE_VARIABLE,
        PROXY_VARIABLE,
        NO_PROXY_VARIABLE,
    ]
    .map(str::to_owned)
    .to_vec();
    collect(&Cli::command(), &mut names);
    names.extend(Config::keys().iter().map(|key| Config::variable(key)));
    names
}

fn intended_name<'a>(name: &str, known: &'a [String]) -> Option<&'a str> {
    let upper = name.to_uppercase();
    let rest = upper.strip_prefix("WEIR_")?;
    // A name with two underscores is read as a configuration key, and an unknown key is an error
    // already.
    let is_read = name.starts_with("WEIR_") && rest.contains("__");
    if is_read || known.iter().any(|known| known == name) {
        return None;
    }
    let letters = |name: &str| name.replace(['_', '.'], "");
    let distance = |known: &String| strsim::osa_distance(&letters(known), &letters(&upper));
    let allowed = if rest.len() < 10 { 1 } else { 2 };
    let closest = known.iter().min_by_key(|known| distance(known));
    let closest = closest.filter(|known| distance(known) <= allowed);
    let without_section = || {
        known
            .iter()
            .find(|text| text.ends_with(&format!("__{rest}")))
    };
    closest.or_else(without_section).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_variable_is_named_with_the_right_one() {
        let known = known();
        for (name, expected) in [
            ("WEIR_STORE_CAPACITY", Some("WEIR_STORE__CAPACITY")),
            ("WEIR_TLS_NAMES", Some("WEIR_TLS__NAMES")),
            ("WEIR_TLS_CLIENT_CA", Some("WEIR_TLS__CLIENT_CA")),
            ("WEIR_STORE_CAPACTIY", Some("WEIR_STORE__CAPACITY")),
            ("WEIR_ZONE", Some("WEIR_NODE__ZONE")),
            ("weir_node__zone", Some("WEIR_NODE__ZONE")),
            ("WEIR_TOKENFILE", Some("WEIR_TOKEN_FILE")),
            ("WEIR_PEER", Some("WEIR_PEERS")),
            ("WEIR_STORE__CAPACITY", None),
            ("WEIR_TOKEN", None),
            ("WEIR_LOG", None),
            ("WEIR_VERSION", None),
            ("WEIR_PORT", None),
            ("WEIR_PORT_8980_TCP_ADDR", None),
            ("WEIR_STORE_SERVICE_HOST", None),
            ("HOME", None),
        ] {
            assert_eq!(intended_name(name, &known), expected, "{name}");
        }
    }
}
