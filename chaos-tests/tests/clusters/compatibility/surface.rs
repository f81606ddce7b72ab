//! Describes the interface of the program under test as lines of text. This works with every
//! released version, and omits the features that a version does not support.
//!
//! ```text
//! command node drain              key store.capacity           metric weir_members gauge
//! flag node drain --wait          json status .nodes[].name    label weir_members state
//! variable status WEIR_NODE       route /readyz
//! ```

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use anyhow::{Context, Result};
use bytes::Bytes;
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, row},
        program,
        support::run_weir,
        wait::until,
    },
    workloads::client::BlockingClient,
};
use weir_proto::reapi::ActionResult;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

const URI: &str = "urn:surface";

/// Commands that print JSON about a running node, with their arguments. They are ordered so that
/// each has something to show.
const REPORTS: &[(&str, &[&str])] = &[
    ("status", &[]),
    ("node list", &[]),
    ("settings", &[]),
    ("scrub", &[]),
    ("plan", &[]),
    ("plan join", &["--zone", "b"]),
    ("plan set", &["n1", "--weight", "2"]),
    ("plan settings", &["replicas=2"]),
    ("ac show", &[]),
    ("kv list", &[]),
    ("retention plan", &[]),
    ("retention usage", &[]),
    ("ref list", &[]),
    ("ref show", &[URI]),
    ("ref explain", &[URI]),
    ("ref pin", &[URI]),
    ("ref pins", &[]),
    ("client-config", &[]),
    ("access token list", &[]),
    ("ref unpin", &[URI]),
    ("ref rm", &[URI]),
];

/// Commands that work but are not listed in any help text.
const UNLISTED: &[&str] = &[
    "ready",
    "get",
    "completions",
    "man",
    "token",
    "push-token",
    "access token",
    "certs rotate",
    "certs switch",
];

/// Paths to try on the admin port.
const ROUTES: &[&str] = &[
    "/",
    "/search",
    "/status",
    "/metrics",
    "/healthz",
    "/readyz",
    "/readyz/quorum",
    "/ui/",
    "/ui/builds",
    "/ui/space",
    "/ui/releases",
    "/ui/connect",
];

type Lines = BTreeSet<String>;

pub(super) fn collect(trial: &Trial) -> Result<Lines> {
    let mut lines = Lines::new();
    commands(trial, &[], &mut lines)?;
    for command in UNLISTED {
        if is_hidden(trial, &format!("command {command}"))? {
            lines.insert(format!("command {command}"));
            commands(trial, &Vec::from_iter(command.split(' ')), &mut lines)?;
        }
    }
    for section in expected_keys(trial, "unknown.key")? {
        let keys = expected_keys(trial, &format!("{section}.unknown"))?;
        lines.extend(keys.iter().map(|key| format!("key {section}.{key}")));
    }

    let mut fleet = filled_node(trial)?;
    for route in ROUTES {
        if fleet.get(0, route)?.0 == 200 {
            lines.insert(format!("route {route}"));
        }
    }
    metrics(&fleet.get(0, "/metrics")?.1, &mut lines);
    let admin = fleet.node(0).admin.clone();
    let mut report = |command: &str, arguments: &[&str]| {
        let words: Vec<_> = command
            .split(' ')
            .chain(arguments.iter().copied())
            .collect();
        let printed = run(trial, &[&words[..], &["--json"]].concat())?.0;
        for document in serde_json::Deserializer::from_str(&printed).into_iter() {
            let document = document.with_context(|| format!("weir {command}: {printed}"))?;
            fields(&format!("json {command} "), &document, &mut lines);
        }
        anyhow::Ok(())
    };
    for (command, arguments) in REPORTS {
        report(command, &[arguments, &["--node", &admin][..]].concat())?;
    }
    // A member that is down fills the lists of what is degraded.
    let second = make_node(&mut fleet)?;
    fleet.join(second)?;
    fleet.start_all(&[second])?;
    fleet.wait_status(0, "two owners", |status| {
        row(status, "n2")["slots"].as_u64() > Some(0)
    })?;
    report("plan drain", &["n2", "--node", &admin])?;
    fleet.kill(second);
    fleet.wait_status(0, "a degraded guarantee", |status| {
        row(status, "n2")["state"] == "down" && status["promises"][0].is_object()
    })?;
    report("status", &["--node", &admin])?;
    report("plan remove", &["n2", "--node", &admin])?;
    run(trial, &["certs", "server", "localhost"])?;
    report("certs show", &[])?;
    fleet.stop(0)?;
    report("fsck", &[&fleet.node(0).data().to_string_lossy()])?;
    Ok(lines)
}

/// Returns `true` for a command or a flag that is accepted although the help does not show it.
pub(super) fn is_hidden(trial: &Trial, line: &str) -> Result<bool> {
    let Some(("command" | "flag", words)) = line.split_once(' ') else {
        return Ok(false);
    };
    let words: Vec<_> = words.split(' ').chain(["--help"]).collect();
    let (help, error) = run(trial, &words)?;
    // If an unknown subcommand can be parsed as an argument, `weir` prints the parent's help.
    let is_flag = line.starts_with("flag");
    let is_listed = help
        .lines()
        .any(|row| row.starts_with("Usage:") && row.contains(words[words.len() - 2]));
    Ok(error.contains("a value is required") || error.is_empty() && (is_flag || is_listed))
}

/// Returns the metrics that a node exports only under some conditions. They are read from the
/// documentation, which a unit test keeps accurate.
pub(super) fn conditional_metrics() -> Result<Lines> {
    let page = fs::read_to_string(program::workspace().join("docs/metrics.md"))?;
    let rows = page.lines().filter(|row| row.contains("; absent "));
    let metric = |row: &str| {
        let mut cells = row.split('|').map(|cell| cell.trim().trim_matches('`'));
        Some(format!("metric {} {}", cells.nth(1)?, cells.next()?))
    };
    Ok(rows.filter_map(metric).collect())
}

/// Returns the standard output and standard error of a command, whatever its exit status.
fn run(trial: &Trial, words: &[&str]) -> Result<(String, String)> {
    let mut command = Command::new(program::weir(trial)?);
    let output = command.args(words).current_dir(trial.dir()).output()?;
    Ok((
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    ))
}

/// Adds a command with its flags, variables and subcommands, from its help.
fn commands(trial: &Trial, path: &[&str], lines: &mut Lines) -> Result<()> {
    let help = run(trial, &[path, &["-h"]].concat())?.0;
    let line = |kind: &str, name: &str| [&[kind], path, &[name]].concat().join(" ");
    let words: Vec<_> = help.split_whitespace().collect();
    for pair in words.windows(2).filter(|pair| pair[0] == "[env:") {
        let name = pair[1].split(['=', ']']).next().unwrap_or_default();
        lines.insert(line("variable", name));
    }
    let mut section = "";
    for row in help.lines() {
        let text = row.trim_start();
        match (section, row.len() - text.len()) {
            (_, 0) => section = text,
            // The top-level help lists the commands under several group headings.
            (_, 2) if section == "Commands:" || (path.is_empty() && !text.starts_with('-')) => {
                let name = text.split(' ').next().unwrap_or_default();
                if name != "help" {
                    lines.insert(line("command", name));
                    commands(trial, &[path, &[name]].concat(), lines)?;
                }
            }
            // Descriptions are indented further.
            (_, 2 | 6) => {
                let flags = text.split(' ').take_while(|word| word.starts_with('-'));
                let flags = flags.map(|flag| flag.trim_end_matches([',', '.']));
                let flags = flags.filter(|flag| !["-h", "--help"].contains(flag));
                lines.extend(flags.map(|flag| line("flag", flag)));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the names that the error for an unknown key suggests instead, including aliases.
fn expected_keys(trial: &Trial, key: &str) -> Result<Vec<String>> {
    let set = format!("{key}=1");
    let error = run(
        trial,
        &["check-config", "--config", "/dev/null", "--set", &set],
    )?
    .1;
    let (_, names) = error.split_once("expected").unwrap_or_default();
    Ok(names
        .split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect())
}

/// Starts a node and stores one of each item that the reports show, if its version supports it.
fn filled_node(trial: &Trial) -> Result<Fleet> {
    let options = Options {
        nodes: 0,
        ..Options::default()
    };
    let mut fleet = Fleet::on_loopback(trial, options)?;
    make_node(&mut fleet)?;
    fleet.init(0)?;
    fleet.start_all(&[0])?;
    let client = BlockingClient::of(fleet.node(0))?;
    let blob = until("the node to accept uploads", COMMAND_TIMEOUT, || {
        Ok(client.upload(Bytes::from_static(b"surface")).ok())
    })?;
    client.push(URI, blob)?;
    if run_weir(&fleet, 0, &["ref", "pin", URI, "--note", "a release"]).is_ok() {
        client.store_result(blob, ActionResult::default())?;
        client.put_value("space/key", Bytes::from_static(b"value"))?;
        fleet.set_retention("[[rule]]\nname = \"releases\"\nkeep_last = 3\n")?;
        until("a retention pass", COMMAND_TIMEOUT, || {
            Ok(run_weir(&fleet, 0, &["retention", "usage"])?
                .contains("releases")
                .then_some(()))
        })?;
    }
    Ok(fleet)
}

/// Creates a node whose configuration has only keys that every version supports.
fn make_node(fleet: &mut Fleet) -> Result<usize> {
    let node = fleet.make()?;
    let file = fleet.node(node).config();
    let mut config: toml::Table = fs::read_to_string(&file)?.parse()?;
    config.retain(|section, _| !["store", "tls"].contains(&section));
    fs::write(file, config.to_string())?;
    Ok(node)
}

fn metrics(page: &str, lines: &mut Lines) {
    for row in page.lines() {
        if let Some(name_and_type) = row.strip_prefix("# TYPE ") {
            lines.insert(format!("metric {name_and_type}"));
        } else if let Some((name, labels)) = row.split_once('{').filter(|_| !row.starts_with('#')) {
            let labels = labels.split('"').step_by(2);
            let labels = labels.filter_map(|text| text.trim_start_matches(',').strip_suffix('='));
            lines.extend(labels.map(|label| format!("label {name} {label}")));
        }
    }
}

fn fields(path: &str, value: &Value, lines: &mut Lines) {
    match value {
        Value::Object(object) => {
            for (key, value) in object {
                let path = format!("{path}.{key}");
                fields(&path, value, lines);
                lines.insert(path);
            }
        }
        Value::Array(items) => {
            for item in items {
                fields(&format!("{path}[]"), item, lines);
            }
        }
        _ => {}
    }
}
