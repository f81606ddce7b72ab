//! Warnings about valid configurations that do less than an operator may expect.

use weir_core::types::units::display::names_text;
use weir_replication::retention::rules::Rules;

/// Adds warnings to the message of a command, each on a line of its own.
pub(crate) fn append(message: String, warnings: impl IntoIterator<Item = String>) -> String {
    let lines: Vec<_> = [message].into_iter().chain(warnings).collect();
    lines.join("\nwarning: ")
}

/// Returns a warning about the variants that `keep_last` cannot tell apart, if a rule relies on it.
pub(crate) fn of_retention(text: &str) -> Option<String> {
    let rules = Rules::parse(text).ok()?;
    let names: Vec<_> = rules.relying_on_keep_last().map(quoted).collect();
    (!names.is_empty()).then(|| {
        format!(
            "keep_last in {} counts BuildStream 2 artifacts separately for each build-arch and \
             build-os of the sandbox. Other variants, such as project options, cross-compilation \
             targets and the architectures of other clients, count together, so a frequent one can \
             displace a rare one; push each to its own instance, or retain them with `keep` and \
             `since = \"use\"`",
            names_text(names)
        )
    })
}

fn quoted(name: &str) -> String {
    format!("{name:?}")
}
