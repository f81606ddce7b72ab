//! Edits that commands make to the access rules: tokens, their rules, and issuer keys.
//!
//! The text is edited in place, so the rest keeps its comments, order and layout. Invariants: a new
//! rule is never shadowed by an earlier one, and no edit changes the permissions of other callers
//! unless the operator requested it.

mod closing;
mod splice;
#[cfg(test)]
mod tests;

use anyhow::{Context, ensure};
use serde::Serialize;
use toml_edit::{DocumentMut, Item, Value};
use weir_metadata::{client_tokens::Claims, refs::is_within};

use self::splice::Text;
use super::{Access, Identity, Permission, Principal, identity::Who, is_label, rule::Rule};

pub use self::closing::{close_to_anonymous, complete};

/// The access to grant to a new token.
pub struct Grant {
    pub may: Permission,
    pub instance: Option<String>,
}

/// A rule that applies to a token in at least one instance.
#[derive(Serialize, PartialEq, Eq, Debug)]
pub struct TokenRule {
    /// The 1-based number of the rule.
    pub rule: usize,
    pub may: &'static str,
    pub instance: Option<String>,
    pub port: Option<u16>,
    /// `true` if the rule applies only because a person's token cannot tell whether it matches.
    #[serde(skip)]
    pub until_sign_in: bool,
}

pub fn check_new_name(access: &Access, name: &str) -> anyhow::Result<()> {
    ensure!(
        is_label(name),
        "{name:?}: expected a name of letters, digits, - _ . and @"
    );
    ensure!(
        access.credential(name).is_none(),
        "the token {name:?} already exists; choose another name, or rotate it with --replace \
         and without --may"
    );
    Ok(())
}

/// Returns the rules that give a new token its grant, and the token's role. All tokens with one
/// grant share a rule. A token gets its own instead if that rule would not apply to it as granted,
/// or if adding that rule would affect the existing tokens of the role.
pub fn grant(
    rules: &str,
    name: &str,
    grant: &Grant,
    is_in_use: impl Fn(&str) -> bool,
) -> anyhow::Result<(String, Option<String>)> {
    let access = Access::read(rules)?;
    let mut text = Text::new(rules);
    let instance = grant.instance.as_deref();
    let role = Vec::from_iter([grant.may.name()].into_iter().chain(instance)).join(":");
    let token = Identity::Token(Principal::new(
        name.into(),
        Some(role.clone()),
        Claims::new(),
    ));
    let shared = format!("role:{role}");
    let names_role = |rule: &&Rule| rule.who.iter().any(|who| who.to_string() == shared);
    let verdict = access.decide(&token, 0, instance.unwrap_or_default());
    let mut of_role = access.rules.iter().filter(names_role).peekable();
    if of_role.peek().is_none() && !is_in_use(&role) {
        add_rule(&mut text, &access, &token, &shared, grant)?;
    } else if verdict.may == Some(grant.may)
        && of_role.any(|rule| Some(rule.number) == verdict.rule)
        && !overrides_exception(&access, &token, verdict.rule, instance.unwrap_or_default())
    {
        return Ok((rules.into(), Some(role)));
    } else {
        add_rule(
            &mut text,
            &access,
            &Identity::Token(name.into()),
            &format!("token:{name}"),
            grant,
        )?;
        return Ok((finish(text)?, None));
    }
    Ok((finish(text)?, Some(role)))
}

/// Returns `true` if the rule `number` precedes an exception, which would take precedence over a
/// new rule for the token. An exception is a rule for a narrower place that allows no more than the
/// token would get elsewhere. A rule that opens one instance to everybody is therefore none.
fn overrides_exception(
    access: &Access,
    token: &Identity,
    number: Option<usize>,
    instance: &str,
) -> bool {
    fn place(rule: &Rule) -> &str {
        rule.instance.as_deref().unwrap_or_default()
    }
    let later = (access.rules.iter())
        .filter(|rule| Some(rule.number) > number && rule.may_be_for(token, rule.port.unwrap_or(0)))
        .filter(|rule| is_within(place(rule), instance) || is_within(instance, place(rule)));
    let is_narrower = |rule: &&Rule| rule.port.is_some() || !is_within(instance, place(rule));
    let elsewhere = later.clone().find(|rule| !is_narrower(rule));
    let elsewhere = elsewhere.and_then(|rule| rule.may);
    later
        .take_while(is_narrower)
        .any(|rule| rule.may <= elsewhere)
}

/// Inserts a rule for the token at the last position where it is not shadowed. Earlier rules for
/// specific instances or ports, which may deny everybody, therefore still take precedence.
fn add_rule(
    text: &mut Text,
    access: &Access,
    token: &Identity,
    who: &str,
    grant: &Grant,
) -> anyhow::Result<()> {
    let who = Who::parse(who).map_err(anyhow::Error::msg)?;
    let instance = grant.instance.as_deref();
    let shadows = |rule: &&Rule| {
        rule.may_be_for(token, 0)
            && is_within(
                instance.unwrap_or_default(),
                rule.instance.as_deref().unwrap_or_default(),
            )
    };
    let position = access
        .rules
        .iter()
        .find(shadows)
        .map(|rule| rule.number - 1);
    text.insert("rule", position, &rule(&who, instance, Some(grant.may)))?;
    if access.rules.is_empty() {
        deny_others(text)?;
    }
    Ok(())
}

/// Returns rules with a last one that denies everybody whom no other rule matches.
pub fn with_others_denied(rules: &str) -> anyhow::Result<String> {
    let mut text = Text::new(rules);
    deny_others(&mut text)?;
    finish(text)
}

/// Appends a rule that denies everybody whom no other rule matches.
fn deny_others(text: &mut Text) -> anyhow::Result<()> {
    text.insert("rule", None, &rule(&Who::Anyone, None, None))
}

fn rule(who: &Who, instance: Option<&str>, may: Option<Permission>) -> Vec<(&'static str, Value)> {
    let mut fields = vec![("who", who.to_string().into())];
    fields.extend(instance.map(|instance| ("instance", instance.into())));
    fields.push(("may", may.map_or("nothing", Permission::name).into()));
    fields
}

/// Removes a token, removes its name from all rules, and deletes the rules that applied only to it.
pub fn remove_token(rules: &str, name: &str) -> anyhow::Result<String> {
    remove_from_rules(&remove_entry(rules, name)?, name)
}

/// Removes the entry of a token, but not its rules.
pub fn remove_entry(rules: &str, name: &str) -> anyhow::Result<String> {
    let mut text = Text::new(rules);
    let index = token_index(&text, name)?;
    text.remove("token", index)?;
    finish(text)
}

/// Removes a token's name from all rules, and deletes the rules that applied only to it.
pub fn remove_from_rules(rules: &str, name: &str) -> anyhow::Result<String> {
    let had_rules = Access::read(rules)?.has_rules();
    let mut text = Text::new(rules);
    text.remove_from("rule", "who", &format!("token:{name}"))?;
    if had_rules && Access::read(text.as_str())?.rules.is_empty() {
        // A revocation must not let the local operator in without a token.
        deny_others(&mut text)?;
    }
    finish(text)
}

/// Replaces the inline public keys of a JWT issuer. Fails if the issuer uses `keys_url`.
pub fn replace_keys(rules: &str, name: &str, keys: &str) -> anyhow::Result<String> {
    let mut text = Text::new(rules);
    let index = text.find("jwt", name)?;
    let index = index.with_context(|| format!("the rules have no [[jwt]] named {name:?}"))?;
    let changed = text.set("jwt", index, "keys", &keys.into());
    changed.with_context(|| format!("the nodes fetch the keys of {name:?} from its keys_url"))?;
    finish(text)
}

/// Adds the token entries of `current`, with their comments, to rules that have none.
pub fn with_tokens_of(current: &str, rules: &str) -> anyhow::Result<String> {
    ensure!(
        !rules.parse::<DocumentMut>()?.contains_key("token"),
        "these rules must not define tokens"
    );
    let mut tokens: DocumentMut = current.parse()?;
    tokens.retain(|key, _| key == "token");
    tokens.set_trailing("");
    let text = tokens.to_string();
    // An inline array must precede all table headers.
    let parts = if tokens.get("token").is_some_and(Item::is_array) {
        [text.trim(), rules.trim()]
    } else {
        [rules.trim(), text.trim()]
    };
    Ok(format!("{}\n", parts.join("\n\n").trim()))
}

fn token_index(text: &Text, name: &str) -> anyhow::Result<usize> {
    let index = text.find("token", name)?;
    index.with_context(|| format!("there is no token {name:?}; see `weir client-token list`"))
}

fn finish(text: Text) -> anyhow::Result<String> {
    Access::read(text.as_str())?;
    Ok(text.as_str().to_owned())
}

impl Access {
    pub fn has_token(&self, name: &str) -> bool {
        self.token_names().any(|known| known == name)
    }

    /// Returns `true` if a rule other than one for `anyone` matches this token.
    pub fn names_token(&self, token: &Identity) -> bool {
        let mut patterns = self.rules.iter().flat_map(|rule| &rule.who);
        patterns.any(|who| *who != Who::Anyone && who.matches(token))
    }

    /// Returns `true` if the document has at least one rule.
    pub fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    /// Returns the rules that apply to a token in some instance and on some port, in document
    /// order.
    pub fn rules_for_token(&self, token: &Identity) -> Vec<TokenRule> {
        let describe = |rule: &Rule| TokenRule {
            rule: rule.number,
            may: rule.may.map_or("nothing", Permission::name),
            instance: rule
                .instance
                .as_ref()
                .and(rule.instance_of(token))
                .map(String::from),
            port: rule.port,
            until_sign_in: rule.applies_to(token, rule.port.unwrap_or(0)).is_none(),
        };
        self.deciding_rules(token).map(describe).collect()
    }
}
