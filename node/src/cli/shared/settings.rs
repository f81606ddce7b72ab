//! Parses and checks cluster settings that are given as `NAME=VALUE`.

use anyhow::Context;
use weir_core::types::instance_name::unlikely_instance;
use weir_metadata::Settings;

use super::terminal::warn_once;

/// The setting that applies only while a cluster is first formed.
pub(crate) const INITIAL_NODES_SETTING: &str = "initial_nodes";

/// Applies `name=value` to cluster settings.
pub(crate) fn apply_setting(settings: &mut Settings, text: &str) -> anyhow::Result<()> {
    let (name, value) = text
        .split_once('=')
        .with_context(|| format!("--setting {text}: expected name=value"))?;
    settings
        .set(name, value)
        .map_err(|error| anyhow::anyhow!("--setting {text}: {error}"))
}

/// Returns warnings about `name=value` assignments whose values are valid but can match nothing.
pub(crate) fn warnings(assignments: &[String]) -> Vec<String> {
    let mut settings = weir_metadata::Settings::default();
    for (name, value) in assignments
        .iter()
        .filter_map(|assignment| assignment.split_once('='))
    {
        // Errors are reported where the setting is applied.
        let _ = settings.set(name, value);
    }
    let unlikely = settings.index_only.iter().filter_map(|name| {
        let advice = if name.contains([';', '|']) {
            "Separate names with commas"
        } else {
            unlikely_instance(name)?
        };
        Some(format!(
            "refs.index_only: no client sends the instance {name:?}. {advice}"
        ))
    });
    unlikely.collect()
}

pub(crate) fn warn(assignments: &[String]) {
    for warning in warnings(assignments) {
        warn_once(&warning);
    }
}

/// Joins `lease=6 hours` and `lease = 6h`, which a shell has split into words.
pub(crate) fn assignments(words: &[String]) -> Vec<String> {
    let mut assignments: Vec<String> = Vec::new();
    for word in words {
        let continues = |last: &&mut String| word.starts_with('=') || last.contains('=');
        let is_name = weir_metadata::Settings::NAMES.contains(&word.as_str());
        let starts = is_name || word.find('=').is_some_and(|at| at > 0);
        match assignments.last_mut().filter(continues) {
            Some(last) if !starts => *last = format!("{last} {word}"),
            _ => assignments.push(word.clone()),
        }
    }
    let trimmed = |text: String| match text.split_once('=') {
        Some((name, value)) => format!("{}={}", name.trim(), value.trim()),
        None => text,
    };
    assignments.into_iter().map(trimmed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_that_no_client_sends_get_a_warning() {
        for (value, count) in [("a;b", 1), ("a\\b,./c", 2), ("a,team/b", 0), ("*", 0)] {
            let found = warnings(&[format!("refs.index_only={value}")]);
            assert_eq!(found.len(), count, "{value}: {found:?}");
        }
    }

    #[test]
    fn settings_are_read_without_quotes() {
        for (typed, expected) in [
            ("lease=6h replicas=2", "lease=6h|replicas=2"),
            ("lease=6 hours replicas=2", "lease=6 hours|replicas=2"),
            ("lease = 1h 30m replicas =2", "lease=1h 30m|replicas=2"),
            ("lease 6h", "lease|6h"),
        ] {
            let words: Vec<_> = typed.split(' ').map(str::to_owned).collect();
            assert_eq!(assignments(&words).join("|"), expected);
        }
    }
}
