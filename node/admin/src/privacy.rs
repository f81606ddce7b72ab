//! Removes what a viewer may not see from the status, the retention rules and pins.

use toml::{Table, Value};
use weir_auth::access::{AnonymousAccess, Permission};
use weir_core::types::printable::printable;
use weir_listener::listen::caller::Connection;
use weir_monitor::{rule_faults, status::ClusterStatus};
use weir_proto::cluster::NamedPin;

use crate::Admin;

/// The text that replaces a name.
const PRIVATE: &str = "(private)";

impl Admin {
    /// Returns the status as a viewer may see it. Its health and its totals are the same for all.
    pub(crate) async fn status_for(&self, viewer: &Connection) -> ClusterStatus {
        let mut status = self.status().await;
        if viewer.check_operator(Permission::Admin).is_ok() {
            return status;
        }
        status
            .retention
            .instances
            .retain(|row| viewer.may_see(&row.name));
        hide_refs(&mut status, viewer);
        for promise in status
            .promises
            .iter_mut()
            .filter(|guarantee| guarantee.what == rule_faults::CAUSE)
        {
            promise.remedy =
                "run `weir status` as an admin, which prints the change to make".into();
        }
        for setting in status
            .settings
            .iter_mut()
            .filter(|setting| setting.name == "refs.index_only")
        {
            let names = setting.value.split(',').map(|part| {
                if viewer.may_see(part.trim()) {
                    part
                } else {
                    PRIVATE
                }
            });
            setting.value = Vec::from_iter(names).join(",");
        }
        if let Some((anonymous, access)) = status.anonymous.as_mut().zip(viewer.access.as_ref())
            && anonymous.may != "nothing"
        {
            let text = AnonymousAccess::for_viewer(&access.rules, |text| viewer.may_see(text)).text;
            anonymous.text = format!("anonymous clients may {text}");
        }
        // Tokens are often named after their teams, and only admins may list them.
        status
            .expiring_tokens
            .iter_mut()
            .for_each(|token| token.name = PRIVATE.into());
        status
    }
}

fn hide_refs(status: &mut ClusterStatus, viewer: &Connection) {
    for damaged in status
        .damaged_refs
        .iter_mut()
        .filter(|damaged| !viewer.may_see(&damaged.instance))
    {
        let uri = printable(&damaged.uri).into_owned();
        let texts = status.promises.iter_mut().flat_map(|guarantee| {
            [
                &mut guarantee.what,
                &mut guarantee.until,
                &mut guarantee.remedy,
            ]
        });
        for text in texts.chain(&mut status.weaker) {
            *text = text
                .replace(&uri.replace('\'', r"'\''"), PRIVATE)
                .replace(&uri, PRIVATE);
        }
        [damaged.instance, damaged.uri, damaged.blob] = [PRIVATE; 3].map(String::from);
    }
}

/// Leaves of a pin what the web pages show to viewers who are not operators: its name and expiry.
pub(crate) fn hide_pin_details(pin: &mut NamedPin) {
    pin.owner.clear();
    pin.note.clear();
}

/// Returns the retention rules without those for private instances. If there are such rules, all
/// comments are omitted too.
pub(crate) fn retention_rules(text: &str, viewer: &Connection) -> String {
    let mut document: Table = text.parse().unwrap_or_default();
    let is_visible = |rule: &Value| {
        rule.get("instance")
            .and_then(Value::as_str)
            .is_none_or(|text| viewer.may_see(text))
    };
    match document.get_mut("rule").and_then(Value::as_array_mut) {
        Some(rules) if !rules.iter().all(is_visible) => {
            rules.retain(is_visible);
            format!("# The rules for instances in which you may not pull are omitted.\n{document}")
        }
        _ => text.into(),
    }
}
