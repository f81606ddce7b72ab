//! Sends a change of the cluster's configuration, and prints its outcome.

use anyhow::Context;
use serde_json::json;
use weir_proto::cluster::{ApplyRequest, ApplyResponse, apply_response::Part};

use super::{admin_client, terminal::warn_once};
use crate::cli::{NodeArgs, Output, say, say_json};

/// Sends the request, and waits for its result.
pub(crate) async fn call(node: &NodeArgs, request: ApplyRequest) -> anyhow::Result<ApplyResponse> {
    let mut updates = node.admin().await?.apply(request).await?.into_inner();
    let mut last = None;
    while let Some(update) = admin_client::next(&mut updates).await? {
        last = Some(update);
    }
    // Messages without parts only show that the node is still working.
    last.filter(|response| !response.parts.is_empty())
        .context("the node sent no result")
}

/// Prints the diff, and whether it was applied.
pub(crate) fn report(response: &ApplyResponse, output: Output) {
    let is_changed = response.parts.iter().any(|part| part.changed);
    if output.json {
        let part = |part: &Part| {
            json!({
                "name": part.name,
                "changed": part.changed,
                "removed": part.removed,
                "added": part.added,
            })
        };
        return say_json(&json!({
            "changed": is_changed,
            "applied": response.applied,
            "parts": Vec::from_iter(response.parts.iter().map(part)),
            "risks": response.risks,
            "effects": response.effects,
            "warnings": response.warnings,
            "fingerprint": response.fingerprint,
        }));
    }
    for warning in &response.warnings {
        warn_once(warning);
    }
    for part in &response.parts {
        let outcome = match (part.changed, response.applied) {
            (false, _) => "unchanged",
            (true, true) => "changed",
            (true, false) => "would change",
        };
        say(format_args!("{}: {outcome}", part.name));
        for (sign, lines) in [('-', &part.removed), ('+', &part.added)] {
            lines
                .iter()
                .for_each(|line| say(format_args!("  {sign} {line}")));
        }
    }
    for effect in &response.effects {
        say(format_args!("effect: {effect}"));
    }
    let label = if response.applied {
        "Confirmed"
    } else {
        "Needs --yes"
    };
    for risk in &response.risks {
        say(format_args!("{label}: {risk}"));
    }
    if let Some(fingerprint) = &response.fingerprint {
        say(format_args!(
            "Backups are signed, and the fingerprint is {fingerprint}.\n\
             Keep it outside the cluster and the bucket, and pass it to restores as --fingerprint."
        ));
    }
    if is_changed && !response.applied {
        say("Nothing was applied.");
    }
}
