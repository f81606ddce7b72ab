//! Creates, lists and revokes client tokens. Also defines `weir access token`, the former name of
//! `weir client-token`.

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use weir_admin::status::table;
use weir_auth::access::{
    Access, Permission,
    edit::{self, Grant, TokenRule},
};

use super::{change, get, new_token};
use crate::cli::{NodeArgs, Output, removal::Immediate, say, say_json, terminal::note};

/// Create, list and revoke the tokens of clients
///
/// The former name of `weir client-token`. `weir access token NAME` is short for `create NAME`.
#[derive(Args)]
#[command(verbatim_doc_comment, arg_required_else_help = true)]
pub(super) struct Tokens {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Name of a token to create
    name: Option<String>,
    #[command(flatten)]
    options: CreateOptions,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// Create a token
    ///
    /// Prints the token once: the cluster stores only its hash. With --may, also adds a
    /// rule for it. Other rules and their comments are unchanged.
    #[command(alias = "add")]
    Create {
        /// Name for rules and logs
        name: String,
        #[command(flatten)]
        options: CreateOptions,
    },
    /// List the tokens and their permissions
    #[command(aliases = ["ls", "show"])]
    List,
    /// Revoke a token
    ///
    /// Removes the token, and the rules that apply only to it. Refs that were pushed with
    /// it remain; see `weir ref rm --by token:NAME`.
    #[command(aliases = ["rm", "remove", "delete"])]
    Revoke {
        /// Its name, with or without token:
        name: String,
        #[command(flatten)]
        removal: Immediate,
    },
}

#[derive(Args, Default, PartialEq, Eq)]
pub(in crate::cli) struct CreateOptions {
    /// Add a rule that grants this permission: pull, store, push or admin
    #[arg(long, value_name = "PERMISSION", value_parser = permission)]
    may: Option<Permission>,
    /// Limit that rule to an instance and those below it
    #[arg(long, value_name = "NAME", requires = "may")]
    instance: Option<String>,
    /// Permission of everyone else, if this is the first rule: nothing, pull, store or push
    #[arg(long, value_name = "PERMISSION", value_parser = others, requires = "may")]
    others: Option<Others>,
    /// Rotate an existing token: its rules remain, and the old secret stops working immediately
    #[arg(long, conflicts_with = "may")]
    replace: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Others(Option<Permission>);

fn permission(text: &str) -> Result<Permission, String> {
    Permission::parse(text)?.ok_or_else(|| "expected pull, store, push or admin".into())
}

fn others(text: &str) -> Result<Others, String> {
    Permission::parse(text).map(Others)
}

impl Tokens {
    pub(super) async fn run(self, node: &NodeArgs, output: Output) -> anyhow::Result<()> {
        ensure!(
            self.command.is_none() || self.options == CreateOptions::default(),
            "the options of a new token belong after `create NAME`"
        );
        match (self.command, self.name) {
            (None, Some(name)) => create(node, &name, self.options, output).await,
            (Some(TokenCommand::Create { name, options }), None) => {
                create(node, &name, options, output).await
            }
            (Some(TokenCommand::List), None) => list(node, output).await,
            (Some(TokenCommand::Revoke { name, removal }), None) => {
                revoke(node, &name, removal, output).await
            }
            _ => bail!("expected one of `create NAME`, `list` and `revoke NAME`"),
        }
    }
}

pub(in crate::cli) async fn create(
    node: &NodeArgs,
    name: &str,
    options: CreateOptions,
    output: Output,
) -> anyhow::Result<()> {
    let name = without_prefix(name);
    let token = new_token();
    let grant = options.may.map(|may| Grant {
        may,
        instance: options.instance,
        others: options.others.map(|others| others.0),
    });
    let (access, _) = change(node, |rules| match options.replace {
        true => edit::replace_token(rules, name, &token),
        false => edit::add_token(rules, name, &token, grant.as_ref()),
    })
    .await?;
    if output.json {
        say_json(&json!({"name": name, "token": token, "rules": access.rules_for_token(name)}));
        return Ok(());
    }
    let mut text = format!(
        "This is shown once. token:{name} may: {}.",
        permissions_text(&access, name)
    );
    if grant.is_none() && !options.replace {
        text += &format!(" To change that, add a rule with who = \"token:{name}\".");
    }
    note(&text);
    say(token);
    Ok(())
}

pub(in crate::cli) async fn list(node: &NodeArgs, output: Output) -> anyhow::Result<()> {
    let access = Access::parse(&get(node).await?.text)?;
    let mut names: Vec<_> = access.token_names().collect();
    names.sort_unstable();
    if output.json {
        let entry = |name| json!({"name": name, "rules": access.rules_for_token(name)});
        say_json(&Vec::from_iter(names.into_iter().map(entry)));
    } else if names.is_empty() {
        note("there are no tokens; create one with `weir client-token create NAME --may push`");
    } else {
        let row = |name: &str| [name.to_owned(), permissions_text(&access, name)];
        let rows = names.into_iter().map(row).collect();
        say(table(["NAME", "MAY"].map(str::to_owned), rows).trim_end());
    }
    Ok(())
}

pub(in crate::cli) async fn revoke(
    node: &NodeArgs,
    name: &str,
    removal: Immediate,
    output: Output,
) -> anyhow::Result<()> {
    let name = without_prefix(name);
    if removal.dry_run {
        let rules = get(node).await?.text;
        edit::remove_token(&rules, name)?;
        let permissions = permissions_text(&Access::parse(&rules)?, name);
        let document = json!({"name": name, "revoked": false});
        output.report(
            format_args!("token:{name} would be revoked. It may: {permissions}."),
            &document,
        );
        return Ok(());
    }
    let (access, _) = change(node, |rules| edit::remove_token(rules, name)).await?;
    if !access.has_rules() {
        note("warning: there are no rules, so everyone may do everything, also without a token");
    }
    let document = json!({"name": name, "revoked": true});
    let text = format!(
        "token:{name} is revoked. To see what was pushed with it: \
         weir ref list --by token:{name}"
    );
    output.report(text, &document);
    Ok(())
}

/// Removes the prefix from `token:NAME`, the form in which rules and logs name a token.
fn without_prefix(name: &str) -> &str {
    name.strip_prefix("token:").unwrap_or(name)
}

/// Describes the permissions of a token, as in `nothing in instance "secret" (rule 1), else push
/// (rule 2)`.
fn permissions_text(access: &Access, name: &str) -> String {
    let describe = |rule: &TokenRule| {
        let instance = rule
            .instance
            .as_ref()
            .map(|name| format!(" in instance {name:?}"));
        let port = rule.port.map(|port| format!(" on port {port}"));
        let place: String = instance.into_iter().chain(port).collect();
        format!("{}{place} (rule {})", rule.may, rule.rule)
    };
    match &access.rules_for_token(name)[..] {
        _ if !access.has_rules() => "everything, like everyone (there are no rules)".into(),
        [] => "nothing (no rule matches it)".into(),
        rules => Vec::from_iter(rules.iter().map(describe)).join(", else "),
    }
}
