//! Creates, lists and revokes client tokens.

pub(crate) mod github;
pub(crate) mod write;

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;
use weir_admin::guard::Consent;
use weir_auth::access::{
    Access, Credential, Identity, Permission, Principal,
    edit::{self, Grant, TokenRule},
    new_token, token_hash,
};
use weir_core::types::printable::shell_word;
use weir_metadata::client_tokens::{ClientToken, TokenEdit};
use weir_monitor::status::{table, time_text};

use super::{
    access_rules::{Current, change},
    terminal::{keep_output_private, note, warn_once},
    times,
};
use crate::cli::{NodeArgs, Output, say, say_json, shared::confirmation::Confirmation};

#[derive(Args)]
pub(crate) struct CreateOptions {
    /// Grant this permission through a rule: monitor, pull, store, push or admin
    #[arg(long, value_name = "PERMISSION", value_parser = permission)]
    may: Option<Permission>,
    /// Limit that rule to an instance and those below it
    #[arg(long, value_name = "NAME", requires = "may")]
    instance: Option<String>,
    /// Rotate an existing token: its rules remain, and the old secret stops working immediately
    #[arg(long, conflicts_with = "may")]
    replace: bool,
    /// When the token expires: 90d, a date, or never. Default: never, or with --replace after as
    /// long as before
    #[arg(long, value_name = "TIME", value_parser = expiry)]
    expires: Option<Expiry>,
}

/// A Unix time, or `None` for never.
#[derive(Clone, Copy)]
struct Expiry(Option<u64>);

fn expiry(text: &str) -> Result<Expiry, String> {
    (text != "never")
        .then(|| times::end(text))
        .transpose()
        .map(Expiry)
}

fn permission(text: &str) -> Result<Permission, String> {
    Permission::parse(text)?.ok_or_else(|| "expected monitor, pull, store, push or admin".into())
}

pub(crate) async fn create(
    node: &NodeArgs,
    name: &str,
    options: CreateOptions,
    output: Output,
) -> anyhow::Result<()> {
    let name = without_prefix(name);
    let token = new_token();
    let (access, _) = change(node, name, Consent::Unconfirmed, |rules, current| {
        options.edit(rules, current, name, &token)
    })
    .await?;
    let created = access
        .credential(name)
        .context("the token was not created")?;
    keep_output_private();
    let expires_at = created.expires_at.map(time_text);
    if output.json {
        let rules = access.rules_for_token(&created.identity);
        say_json(&json!({"name": name, "token": token, "rules": rules, "expires_at": expires_at}));
        return Ok(());
    }
    let mut text = format!(
        "This is shown once. token:{name} may: {}.",
        permissions_text(&access, created)
    );
    if options.may.is_none() && !options.replace {
        text += &format!(" To change that, add a rule with who = \"token:{name}\".");
    }
    text.extend(expires_at.map(|at| format!(" It expires at {at}.")));
    note(&text);
    say(token);
    Ok(())
}

impl CreateOptions {
    fn edit(
        &self,
        rules: &str,
        current: &Current,
        name: &str,
        secret: &str,
    ) -> anyhow::Result<(String, TokenEdit)> {
        let grant = self.may.map(|may| Grant {
            may,
            instance: self.instance.clone(),
        });
        let mut change = TokenEdit::default();
        let now = current.now;
        let tokens = &current.tokens.by_name;
        let mut rules = rules.to_owned();
        let mut token = ClientToken {
            sha256: token_hash(secret),
            created_at: now,
            ..ClientToken::default()
        };
        match (self.replace, tokens.get(name)) {
            (true, Some(old)) => {
                token.role.clone_from(&old.role);
                token.expires_at = old
                    .expires_at
                    .map(|at| now + at.saturating_sub(old.created_at));
                change.remove.push(name.into());
            }
            (true, None) => rules = edit::remove_entry(&rules, name)?,
            (false, _) => edit::check_new_name(&current.access()?, name)?,
        }
        if let Some(grant) = &grant {
            let is_in_use = |role: &str| {
                tokens
                    .values()
                    .any(|token| token.role.as_deref() == Some(role))
            };
            (rules, token.role) = edit::grant(&rules, name, grant, is_in_use)?;
        }
        token.expires_at = self.expires.map_or(token.expires_at, |expiry| expiry.0);
        ensure!(
            token.expires_at.is_none_or(|at| at > now),
            "--expires is not in the future"
        );
        change.add.insert(name.into(), token.into());
        Ok((rules, change))
    }
}

pub(crate) async fn list(node: &NodeArgs, output: Output) -> anyhow::Result<()> {
    let current = Current::read(&mut node.admin().await?, "").await?;
    let access = current.access()?;
    let mut tokens: Vec<_> = access.credentials().collect();
    tokens.sort_unstable_by_key(|credential| &credential.name);
    let last_use = |credential: &Credential| {
        current
            .tokens
            .last_used
            .get(&credential.name)
            .copied()
            .map(time_text)
    };
    if output.json {
        let entry = |credential: &Credential| {
            json!({
                "name": credential.name,
                "rules": access.rules_for_token(&credential.identity),
                "identity": credential.identity.to_string(),
                "claims": credential.identity.principal().map(Principal::claims),
                "expires_at": credential.expires_at.map(time_text),
                "last_used_at": last_use(credential),
            })
        };
        say_json(&Vec::from_iter(tokens.into_iter().map(entry)));
    } else if tokens.is_empty() {
        note("there are no tokens; create one with `weir client-token create NAME --may push`");
    } else {
        let row = |credential: &Credential| {
            let expires = match credential.expires_at {
                None => "never".into(),
                Some(at) if at <= current.now => "expired".into(),
                Some(at) => time_text(at),
            };
            [
                credential.name.clone(),
                permissions_text(&access, credential),
                expires,
                last_use(credential).unwrap_or("-".into()),
            ]
        };
        let head = ["NAME", "MAY", "EXPIRES", "LAST USED"].map(str::to_owned);
        say(table(head, tokens.into_iter().map(row).collect()).trim_end());
    }
    Ok(())
}

pub(crate) async fn revoke(
    node: &NodeArgs,
    name: &str,
    confirmation: Confirmation,
    output: Output,
) -> anyhow::Result<()> {
    let name = without_prefix(name);
    let access = Current::read(&mut node.admin().await?, "")
        .await?
        .access()?;
    let first = select(&access, name)?[0];
    let who = &first.identity;
    let document = json!({"name": name, "revoked": !confirmation.dry_run});
    let what = match who {
        Identity::Person(_) if first.name != name => format!("Every token of {who}"),
        Identity::Person(_) => format!("One token of {who}"),
        _ => format!("token:{name}"),
    };
    if confirmation.dry_run {
        let permissions = permissions_text(&access, first);
        output.report(
            format_args!("{what} would be revoked. It may: {permissions}."),
            &document,
        );
        return Ok(());
    }
    let remove = |rules: &str, current: &Current| {
        let access = current.access()?;
        let mut change = TokenEdit::default();
        if access.has_token(name) {
            return Ok((edit::remove_token(rules, name)?, change));
        }
        change.remove.extend(
            select(&access, name)?
                .iter()
                .map(|credential| credential.name.clone()),
        );
        let is_named = access
            .credential(name)
            .is_some_and(|credential| matches!(credential.identity, Identity::Token(_)));
        Ok((
            if is_named {
                edit::remove_from_rules(rules, name)?
            } else {
                rules.into()
            },
            change,
        ))
    };
    confirmation
        .confirming(async |consent| change(node, "", consent, remove).await)
        .await?;
    let by = shell_word(&who.to_string());
    output.report(
        format_args!("{what} is revoked. To see what was pushed with it: weir ref list --by {by}"),
        &document,
    );
    Ok(())
}

/// Returns the token with this name, or else all tokens of the person with this identity or name.
/// The result is never empty.
fn select<'a>(access: &'a Access, name: &str) -> anyhow::Result<Vec<&'a Credential>> {
    let is_known_as =
        |credential: &&Credential| match (&credential.identity, name.strip_prefix("person:")) {
            (Identity::Person(person), Some(subject)) => **person == *subject,
            (Identity::Person(person), None) => {
                let mut names = person.email().into_iter().chain([person.personal_name()]);
                names.any(|text| text.eq_ignore_ascii_case(name))
            }
            _ => false,
        };
    let people: BTreeSet<_> = access
        .credentials()
        .filter(is_known_as)
        .map(|credential| credential.identity.to_string())
        .collect();
    let identities = Vec::from_iter(people.clone()).join(", ");
    if let Some(token) = access.credential(name) {
        if !people.is_empty() {
            warn_once(&format!(
                "this name is also that of {identities}, whose tokens stay valid"
            ));
        }
        return Ok(vec![token]);
    }
    if people.is_empty() {
        let has_no_address = |credential: &Credential| matches!(&credential.identity, Identity::Person(credential) if credential.email().is_none());
        let doubt = if name.contains('@') && access.credentials().any(has_no_address) {
            ", but this person may have one of the tokens that record no email address"
        } else {
            ""
        };
        bail!("there is no token {name:?}{doubt}; see `weir client-token list`");
    }
    ensure!(
        people.len() == 1,
        "several people have this name; choose one of {identities}"
    );
    Ok(access
        .credentials()
        .filter(|credential| people.contains(&credential.identity.to_string()))
        .collect())
}

/// Removes the prefix from `token:NAME`, the form in which rules and logs name a token.
fn without_prefix(name: &str) -> &str {
    name.strip_prefix("token:").unwrap_or(name)
}

/// Describes the permissions of a token, as in `nothing in instance "secret" (rule 1), else push
/// (rule 2)`.
fn permissions_text(access: &Access, token: &Credential) -> String {
    let describe = |rule: &TokenRule| {
        let instance = rule
            .instance
            .as_ref()
            .map(|name| format!(" in instance {name:?}"));
        let port = rule.port.map(|port| format!(" on port {port}"));
        let place: String = instance.into_iter().chain(port).collect();
        let end = if rule.until_sign_in {
            " until the next sign-in"
        } else {
            ""
        };
        format!("{}{place}{end} (rule {})", rule.may, rule.rule)
    };
    match &access.rules_for_token(&token.identity)[..] {
        _ if token.identity.principal().is_none() => "nothing (its provider is not trusted)".into(),
        [] => "nothing (no rule matches it)".into(),
        rules => Vec::from_iter(rules.iter().map(describe)).join(", else "),
    }
}
