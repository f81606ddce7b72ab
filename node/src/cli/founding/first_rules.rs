//! The initial access rules of a cluster.

use std::path::Path;

use anyhow::{Context, bail};
use weir_auth::access::{Access, Fault, edit};
use weir_core::text_file;

use weir_daemon::config::PRIVATE_RULES;

const PUBLIC_RULES: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"pull\"\n";

/// Returns the rules in `file`, or else those of a private or a public cluster.
pub(crate) fn first_rules(file: Option<&Path>, is_public: bool) -> anyhow::Result<String> {
    let Some(file) = file else {
        return Ok(if is_public {
            PUBLIC_RULES
        } else {
            PRIVATE_RULES
        }
        .into());
    };
    let text = text_file::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    checked(&text).with_context(|| file.display().to_string())
}

fn checked(text: &str) -> anyhow::Result<String> {
    let text = edit::complete(text)?;
    if let Some(faults) = Fault::describe(&Access::parse(&text)?.faults()) {
        bail!(faults);
    }
    Ok(text)
}
