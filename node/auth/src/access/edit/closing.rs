//! Edits that write down what keeps a cache closed.
//!
//! A node could infer each of them when it reads the rules. But a stored document would then change
//! its meaning with an upgrade, which hides the blobs of an instance that becomes isolated, and a
//! rollback would open what the document leaves unsaid.

use toml_edit::Value;
use weir_metadata::refs::is_within;

use super::{deny_others, finish, splice::Text};
use crate::access::{
    Access,
    identity::Who,
    isolation::{Cas, space_of},
    rule::Rule,
};

/// Completes a document that an operator has written. A rule that closes an instance also closes
/// its key-value space, and an entry without `cas` inherits that key.
pub fn complete(rules: &str) -> anyhow::Result<String> {
    let mut text = Text::new(rules);
    close_spaces(&mut text)?;
    inherit_isolation(&mut text)?;
    finish(text)
}

/// Adds to each rule that closes an instance its space, unless this or a later rule names that.
fn close_spaces(text: &mut Text) -> anyhow::Result<()> {
    let access = Access::read(text.as_str())?;
    // A rule with several instances is stored once for each.
    for copies in access.rules.chunk_by(|one, next| one.number == next.number) {
        let number = copies[0].number;
        let later = access.rules.iter().filter(|rule| rule.number >= number);
        let listed = copies.iter().filter_map(|rule| rule.instance.clone());
        let spaces = listed.clone().filter_map(|name| space_of(&name));
        let missing: Vec<_> = spaces
            .filter(|space| !names(later.clone(), space))
            .collect();
        if copies[0].closes() && !missing.is_empty() {
            let all = Value::from_iter(listed.chain(missing));
            text.set("rule", number - 1, "instance", &all)?;
        }
    }
    Ok(())
}

/// Isolates the entries below an isolated instance, and its space if a rule names that.
fn inherit_isolation(text: &mut Text) -> anyhow::Result<()> {
    let access = Access::read(text.as_str())?;
    let is_isolated = |name: &str| access.inherited_cas(name) == Some(Cas::Isolated);
    for (index, entry) in access.instances.iter().enumerate() {
        if entry.cas.is_none() && entry.fallback.is_none() && is_isolated(&entry.name) {
            text.add("instance", index, "cas", &"isolated".into())?;
        }
    }
    let isolated = access
        .instances
        .iter()
        .filter(|instance| instance.cas == Some(Cas::Isolated));
    for space in isolated.filter_map(|instance| space_of(&instance.name)) {
        let has_entry = access
            .instances
            .iter()
            .any(|instance| instance.name == space);
        if !has_entry && names(access.rules.iter(), &space) {
            let entry = [("name", space.into()), ("cas", "isolated".into())];
            text.insert("instance", None, &entry)?;
        }
    }
    Ok(())
}

/// Returns `true` if one of the rules names an instance, or one below it.
fn names<'a>(rules: impl Iterator<Item = &'a Rule>, instance: &str) -> bool {
    let mut named = rules.filter_map(|rule| rule.instance.as_deref());
    named.any(|text| is_within(text, instance))
}

/// Rewrites the rules of a cluster before version 16 so that they admit no anonymous client, while
/// callers with credentials keep their permissions. That was the effect of `--private`.
pub fn close_to_anonymous(rules: &str) -> anyhow::Result<String> {
    let access = Access::read(rules)?;
    let mut text = Text::new(rules);
    let people = access
        .login
        .iter()
        .map(|login| format!("person:{}:*", login.name));
    let known = ["token:*".to_owned(), "certificate:*".to_owned()];
    let known = Value::from_iter(known.into_iter().chain(people));
    for rule in &access.rules {
        if rule.may.is_some() && rule.who.contains(&Who::Anyone) {
            text.set("rule", rule.number - 1, "who", &known)?;
        }
    }
    if access.rules.is_empty() {
        text.insert("rule", None, &[("who", known), ("may", "admin".into())])?;
        deny_others(&mut text)?;
    }
    finish(text)
}
