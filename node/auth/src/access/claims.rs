//! The claims of a signed token, the conditions that rules put on them, and instance names that
//! contain them.
//!
//! All values are compared as text, because issuers disagree on whether IDs are numbers and whether
//! `true` is a string. Nested claims have dotted names.

use std::{collections::BTreeMap, fmt};

use serde_json::{Map, Value};
use weir_core::types::glob::Glob;
use weir_metadata::client_tokens::Claims;

use super::Principal;

/// The claim that Weir derives from the `ref` of a GitHub pull request, `refs/pull/NUMBER/merge`.
const PULL_REQUEST_ID: &str = "pull_request_id";

/// The `claims` of a rule. Each claim must have a value that matches one of its patterns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Conditions(pub(super) BTreeMap<String, Vec<Glob>>);

/// Converts the verified payload of a token.
pub(super) fn of_payload(payload: Map<String, Value>) -> Claims {
    let mut claims = flatten(payload);
    let only = |name: &str| claims.get(name).and_then(|values| values.first());
    // On GitLab, `ref` is a branch's name, which could imitate this form. It has no `event_name`.
    let number = only("event_name").and(only("ref")).and_then(|name| {
        name.strip_prefix("refs/pull/")?
            .strip_suffix("/merge")?
            .parse::<u64>()
            .ok()
    });
    claims.extend(number.map(|number| (PULL_REQUEST_ID.into(), vec![number.to_string()])));
    claims
}

fn flatten(object: Map<String, Value>) -> Claims {
    let mut claims = Claims::new();
    let mut pending = Vec::from_iter(object);
    while let Some((name, value)) = pending.pop() {
        let values = match value {
            Value::Object(inner) => {
                pending.extend(
                    inner
                        .into_iter()
                        .map(|(key, value)| (format!("{name}.{key}"), value)),
                );
                continue;
            }
            Value::Array(values) => values,
            value => vec![value],
        };
        let texts = values.into_iter().filter_map(|value| match value {
            Value::String(text) => Some(text),
            Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
            _ => None,
        });
        claims.entry(name).or_default().extend(texts);
    }
    claims
}

impl Conditions {
    pub(super) fn read(table: Map<String, Value>) -> Result<Self, String> {
        if let Some((name, _)) = table.iter().find(|(_, value)| has_empty_table(value)) {
            return Err(format!("claims.{name} is an empty table"));
        }
        let read = |(name, values): (String, Vec<String>)| {
            if values.is_empty() || values.iter().any(|value| value.matches('*').count() > 1) {
                Err(format!(
                    "claims.{name}: expected a value or a list of values, each with one * at most"
                ))
            } else {
                Ok((name, values.into_iter().map(Glob::new).collect()))
            }
        };
        flatten(table)
            .into_iter()
            .map(read)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Returns whether a caller meets these conditions, or `None` if their token cannot tell.
    pub(super) fn are_met_by(&self, caller: &Principal) -> Option<bool> {
        let has_any = |(name, patterns): (&String, &Vec<Glob>)| {
            combine(
                patterns.iter().map(|pattern| caller.has(name, pattern)),
                true,
            )
        };
        combine(self.0.iter().map(has_any), false)
    }

    /// Returns `true` if everybody who meets `other` meets these conditions too.
    pub(super) fn cover(&self, other: &Self) -> bool {
        self.0.iter().all(|(name, own)| {
            let is_covered =
                |theirs: &Glob| own.iter().any(|pattern| pattern.fits(theirs.pattern()));
            other
                .0
                .get(name)
                .is_some_and(|theirs| theirs.iter().all(is_covered))
        })
    }

    /// Returns conditions with one pattern for each claim, which together use every pattern.
    pub(super) fn alternatives(&self) -> Vec<Self> {
        let first = self
            .0
            .iter()
            .map(|(name, all)| (name.clone(), all[..1].to_vec()));
        let mut alternatives = vec![Self(first.collect())];
        for (name, patterns) in &self.0 {
            for pattern in &patterns[1..] {
                let mut other = alternatives[0].clone();
                other.0.insert(name.clone(), vec![pattern.clone()]);
                alternatives.push(other);
            }
        }
        alternatives
    }

    /// Returns claims that meet these conditions.
    pub(super) fn example(&self) -> Claims {
        let texts = |patterns: &[Glob]| {
            patterns
                .iter()
                .map(|pattern| pattern.pattern().into())
                .collect()
        };
        self.0
            .iter()
            .map(|(name, globs)| (name.clone(), texts(globs)))
            .collect()
    }
}

/// Combines results that may be unknown, with "or" if `decisive` is `true`, and otherwise with
/// "and".
fn combine(results: impl Iterator<Item = Option<bool>>, decisive: bool) -> Option<bool> {
    let mut is_known = true;
    for result in results {
        if result == Some(decisive) {
            return result;
        }
        is_known &= result.is_some();
    }
    is_known.then_some(!decisive)
}

fn has_empty_table(value: &Value) -> bool {
    value
        .as_object()
        .is_some_and(|table| table.is_empty() || table.values().any(has_empty_table))
}

/// Formats the conditions to follow a `who` pattern, as in ` with groups=os`.
impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, values)) in self.example().into_iter().enumerate() {
            let joint = if index == 0 { " with" } else { "," };
            write!(f, "{joint} {name}={}", values.join("|"))?;
        }
        Ok(())
    }
}

/// Returns the claims that an instance name such as `mr/{project_id}` contains.
pub(super) fn placeholders(template: &str) -> impl Iterator<Item = &str> {
    template.split('/').filter_map(placeholder)
}

fn placeholder(segment: &str) -> Option<&str> {
    segment
        .strip_prefix('{')?
        .strip_suffix('}')
        .filter(|name| !name.contains(['{', '}']))
}

/// Checks that no caller can choose what an instance name expands to.
pub(super) fn check_template(template: &str, is_for_people: bool) -> Result<(), String> {
    let below_spaces = template.strip_prefix("kv/").unwrap_or(template);
    for (index, segment) in below_spaces.split('/').enumerate() {
        let fault = match placeholder(segment) {
            None if segment.contains(['{', '}']) => "a claim must be a whole segment",
            Some(_) if index == 0 => "the name must begin with a fixed segment",
            Some("sub") if is_for_people => continue,
            Some(claim) if !claim.ends_with("_id") => {
                "only claims that end in _id are allowed, because callers choose the names of branches"
            }
            _ => continue,
        };
        return Err(format!(
            "instance = {template:?}: {fault}; an example is \"mr/{{project_id}}/{{user_id}}\""
        ));
    }
    Ok(())
}

/// Inserts a caller's claims into an instance name. Returns `None` if one is missing. The name ends
/// before a claim that the caller's token has omitted, and so includes all that it could have been.
pub(super) fn expand(template: &str, caller: &Principal) -> Option<String> {
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() || byte == b'-' {
            char::from(byte).to_string()
        } else {
            format!("_{byte:02x}")
        }
    };
    let segments = template
        .split('/')
        .take_while(|segment| placeholder(segment).is_none_or(|name| caller.knows(name)))
        .map(|segment| match placeholder(segment) {
            Some(name) => Some(caller.claim(&[name])?.bytes().map(escape).collect()),
            None => Some(segment.to_owned()),
        });
    Some(segments.collect::<Option<Vec<String>>>()?.join("/"))
}
