//! Warnings about valid configurations that do less, or disclose more, than an operator may expect.
//!
//! They depend only on the resulting configuration, so the order in which its parts were set does
//! not matter.

use weir_auth::access::{Access, SPACES};
use weir_core::types::units::display::names_text;
use weir_proto::cluster::{ApplyRequest, apply_request::Access as AccessPart};
use weir_replication::retention::rules::Rules;
use weir_state::{ClusterState, refs::is_within};

/// Adds warnings to the message of a command, each on a line of its own.
pub(crate) fn append(message: String, warnings: impl IntoIterator<Item = String>) -> String {
    let lines: Vec<_> = [message].into_iter().chain(warnings).collect();
    lines.join("\nwarning: ")
}

/// Returns the warnings for the configuration to which `weir apply` leads.
pub(crate) fn of_request(state: &ClusterState, request: &ApplyRequest) -> Vec<String> {
    let access = match &request.access {
        Some(AccessPart::AccessRules(text)) => text,
        Some(AccessPart::AccessPreview(rules)) => &rules.text,
        None => &state.access.text,
    };
    let mut warnings = match &request.upstreams {
        Some(upstreams) => {
            let entries = upstreams.entries.iter();
            let upstreams = entries.filter_map(|it| it.upstream.as_ref());
            disclosures(access, upstreams.map(|it| (&it.name, &it.instance)))
        }
        None if request.access.is_some() => disclosures(access, scopes(state)),
        None => Vec::new(),
    };
    warnings.extend(request.retention_rules.as_deref().and_then(of_retention));
    warnings
}

/// Returns a warning for each upstream that would learn the names in an isolated instance.
pub(crate) fn of_upstreams(state: &ClusterState) -> Vec<String> {
    disclosures(&state.access.text, scopes(state))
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

/// Returns the name of each upstream, with the instance that it covers.
fn scopes(state: &ClusterState) -> impl Iterator<Item = (&String, &String)> {
    let upstreams = state.upstreams.iter();
    upstreams.map(|(name, upstream)| (name, &upstream.instance))
}

fn disclosures<'a>(
    access: &str,
    upstreams: impl Iterator<Item = (&'a String, &'a String)>,
) -> Vec<String> {
    let access = Access::read(access).unwrap_or_default();
    let warning = |(name, scope): (&String, &String)| {
        let mut isolated: Vec<_> = access.isolated_instances_within(scope).collect();
        // The key-value cache does not use upstreams.
        isolated.retain(|it| !is_within(it, SPACES));
        let isolated: Vec<_> = isolated.into_iter().map(quoted).collect();
        (!isolated.is_empty()).then(|| {
            format!(
                "the upstream {name} learns the name of every artifact, and the digest of every \
                 action and blob, that is a miss in the isolated instance{} {}; unless you trust it \
                 with those, limit it to other instances with --instance",
                if isolated.len() == 1 { "" } else { "s" },
                names_text(isolated)
            )
        })
    };
    upstreams.filter_map(warning).collect()
}

fn quoted(name: &str) -> String {
    format!("{name:?}")
}
