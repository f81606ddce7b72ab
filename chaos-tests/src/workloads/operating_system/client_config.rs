//! The configuration that `weir client-config` prints, rewritten for other addresses. Weir and its
//! peers are therefore measured with the same client settings.

use std::path::PathBuf;

use anyhow::Result;

use crate::harness::{fleet::Fleet, support::run_weir};

/// The start of an entry in a list of servers. Its other lines are indented further.
const ENTRY: &str = "  - url: ";

/// The addresses at which a client reaches a cache.
#[derive(Clone)]
pub struct Servers {
    /// The URLs of the Remote Asset service and of the CAS, which may be the same.
    pub refs: String,
    pub blobs: String,
    /// The CA of their certificates, if they use TLS.
    pub ca: Option<PathBuf>,
    /// The program with which each client runs `weir proxy`, if it does.
    pub proxy: Option<PathBuf>,
}

/// The printed configurations for BuildStream.
#[derive(Clone)]
pub struct ClientConfig {
    read_only: String,
    push: String,
}

/// How a machine uses the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Developer,
    Ci,
    /// A CI machine with `storage-service`, which leaves files on the server until it needs them.
    Runner,
}

impl Servers {
    /// Returns the addresses of one server without TLS.
    #[must_use]
    pub fn plain(url: &str) -> Self {
        Self {
            refs: url.into(),
            blobs: url.into(),
            ca: None,
            proxy: None,
        }
    }
}

impl ClientConfig {
    /// Prints the configurations with the program of a fleet, which must let anyone push.
    pub fn printed_by(fleet: &Fleet) -> Result<Self> {
        let print = |flag| {
            let mut words = vec!["client-config", flag, "--auth", "none"];
            words.extend(fleet.options().tls.then_some("--private-ca"));
            run_weir(fleet, 0, &words)
        };
        Ok(Self {
            read_only: print("--read-only")?,
            push: print("--push")?,
        })
    }

    /// Changes a setting wherever it is printed, or else adds it to the section `scheduler`.
    pub fn set(&mut self, key: &str, value: &str) {
        for text in [&mut self.read_only, &mut self.push] {
            if !text.lines().any(|line| has_key(line, key)) {
                if !text.lines().any(|line| line == "scheduler:") {
                    *text += "scheduler:\n";
                }
                *text = text.replace("\nscheduler:\n", &format!("\nscheduler:\n  {key}:\n"));
            }
            *text = with_value(text, key, value);
        }
    }

    /// Returns the configuration of a machine.
    pub(super) fn text(&self, role: Role, servers: &Servers) -> String {
        let mut printed = match role {
            Role::Developer => self.read_only.clone(),
            Role::Ci | Role::Runner => self.push.clone(),
        };
        printed = match &servers.ca {
            Some(ca) => with_value(&printed, "server-cert", &ca.display().to_string()),
            None => {
                let is_for_tls =
                    |line: &&str| has_key(line, "auth") || has_key(line, "server-cert");
                printed
                    .split_inclusive('\n')
                    .filter(|line| !is_for_tls(line))
                    .collect()
            }
        };
        let Servers { refs, blobs, .. } = servers;
        let mut lines = printed.split_inclusive('\n').peekable();
        let mut text = String::new();
        let mut last_settings = String::new();
        while let Some(line) = lines.next() {
            if !line.starts_with(ENTRY) {
                text += line;
                continue;
            }
            let settings = std::iter::from_fn(|| lines.next_if(|line| line.starts_with("    ")));
            let settings = String::from_iter(settings);
            text += &if refs == blobs {
                format!("{ENTRY}{refs}\n{settings}")
            } else {
                format!(
                    "{ENTRY}{refs}\n    type: index\n{settings}\
                     {ENTRY}{blobs}\n    type: storage\n{settings}"
                )
            };
            last_settings = settings;
        }
        if role == Role::Runner {
            // The last entry is the source cache, which has no `push`.
            text += &format!("cache:\n  storage-service:\n    url: {blobs}\n{last_settings}");
        }
        text
    }
}

fn has_key(line: &str, key: &str) -> bool {
    let name = line.split_once(':').map(|(name, _)| name.trim_start());
    name == Some(key)
}

/// Replaces the value of every line that has this key.
fn with_value(text: &str, key: &str, value: &str) -> String {
    let rewrite = |line: &str| match line.split_once(':').filter(|_| has_key(line, key)) {
        Some((name, _)) => format!("{name}: {value}\n"),
        None => format!("{line}\n"),
    };
    text.lines().map(rewrite).collect()
}
