//! `weir access`: shows and changes the access rules.

use std::{path::PathBuf, sync::Arc};

use clap::{Args, Subcommand};
use serde_json::json;
use tonic::{Code, Status};
use weir_admin::guard::Consent;
use weir_auth::{
    access::{self, Identity, Permission, Principal, StoredRules, edit},
    tls::CertificateNames,
};
use weir_metadata::client_tokens::{Claims, ClientTokens, TokenEdit};
use weir_proto::cluster::{ApplyRequest, GetAccessRequest, Rules, apply_request};

use crate::cli::{
    NodeArgs, Output, say, say_json,
    shared::{
        access_rules::{Current, change, complete},
        changes,
        confirmation::Confirmation,
        rules_file,
        terminal::note,
    },
};

/// Sample that is printed while there are no rules.
const SAMPLE: &str = include_str!("../../../../samples/access.toml");

/// Show or change the access rules
///
/// The rules define who may monitor, pull, store (upload blobs), push (set refs) and
/// admin (change the cluster). They are one TOML document for all nodes. Without rules,
/// only the operator on a node's own machine gets in, and this command prints a sample.
///
/// Examples:
///   weir access > access.toml
///   weir access set access.toml
///   weir access explain token:ci --instance main
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Access {
    #[command(subcommand)]
    command: Option<AccessCommand>,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Subcommand)]
enum AccessCommand {
    /// Print the rules, as `weir access` alone does
    Show,
    Set(Set),
    Keys(Keys),
    Explain(Explain),
}

/// Replace the access rules
///
/// The rules apply to all nodes immediately. Requests in progress are not interrupted.
///
/// `weir access` prints a line with the revision of the rules. A document that
/// contains this line is rejected if the rules have changed since. A document without
/// it replaces them whatever their revision.
///
/// The command shows who gains and loses which permission, and which releases become hidden.
///
/// The token entries that the document omits are revoked; the tokens of `weir client-token create`
/// stay. A document with a token that was revoked or replaced is rejected. To keep the rules in
/// version control, see `weir apply --help`.
#[derive(Args)]
struct Set {
    /// The new document; - for standard input
    file: PathBuf,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Replace the public keys of a token issuer
///
/// Reads the JWKS file that the issuer publishes, and leaves the other rules
/// unchanged. Use it only if nodes cannot reach the issuer: with keys_url, they fetch
/// the keys themselves.
///
/// Example:
///   curl -f https://gitlab.example.com/oauth/discovery/keys | weir access keys gitlab -
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Keys {
    /// Name of its jwt entry in the rules
    name: String,
    /// The JSON Web Key Set; - for standard input
    file: PathBuf,
}

/// Show the permissions of an identity, and the rule that grants them
///
/// Example:
///   weir access explain certificate:ci.example --instance main
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Explain {
    /// anonymous, certificate:NAME, token:NAME or person:PROVIDER:SUBJECT
    #[arg(value_parser = identity)]
    who: Identity,
    /// A claim of the job or person; may be repeated. Default: those of the person's last sign-in
    #[arg(long, value_name = "NAME=VALUE", value_parser = claim)]
    claim: Vec<(String, String)>,
    #[arg(long, default_value = "", hide_default_value = true)]
    instance: String,
    /// Client port that the identity connects to
    #[arg(long, default_value_t = 8980)]
    port: u16,
    /// Check these rules instead of the active ones
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

fn identity(text: &str) -> Result<Identity, String> {
    match text.split_once(':') {
        None if text == "anonymous" => Ok(Identity::Anonymous),
        Some(("token", name)) => Ok(Identity::Token(name.into())),
        Some(("person", name)) => Ok(Identity::Person(name.into())),
        Some(("certificate", name)) => Ok(Identity::Certificate(Arc::new(CertificateNames {
            common: Some(name.into()),
            ..CertificateNames::default()
        }))),
        _ => Err(
            "expected anonymous, certificate:NAME, token:NAME or person:PROVIDER:SUBJECT".into(),
        ),
    }
}

fn claim(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text
        .split_once('=')
        .ok_or("expected NAME=VALUE, as in groups=os")?;
    Ok((name.into(), value.into()))
}

impl Access {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let node = &self.node;
        let output = self.output;
        match self.command {
            None | Some(AccessCommand::Show) => show(node, output).await,
            Some(AccessCommand::Set(set)) => set.run(node, output).await,
            Some(AccessCommand::Keys(keys)) => keys.run(node, output).await,
            Some(AccessCommand::Explain(explain)) => explain.run(node, output).await,
        }
    }
}

async fn get(node: &NodeArgs) -> anyhow::Result<Rules> {
    let mut admin = node.admin().await?;
    Ok(admin.get_access(GetAccessRequest {}).await?.into_inner())
}

async fn show(node: &NodeArgs, output: Output) -> anyhow::Result<()> {
    let mut rules = get(node).await?;
    rules.text = StoredRules::parse(&rules.text).text;
    // Scripts create a token and then append its rules to this output, where the sample's rules
    // would take precedence.
    if rules.text.trim().is_empty() && !output.json {
        let current = Current::read(&mut node.admin().await?, "").await?;
        if !current.tokens.by_name.is_empty() {
            rules.text = "# There are no rules.".into();
        }
    }
    if output.json {
        say_json(&json!({"revision": rules.revision, "text": rules.text}))
    } else {
        rules_file::print(
            &rules,
            "only the operator on a node's own machine gets in",
            SAMPLE,
        )
    }
    Ok(())
}

impl Set {
    async fn run(self, node: &NodeArgs, output: Output) -> anyhow::Result<()> {
        let document = rules_file::read_text(&self.file)?;
        let (text, printed) = rules_file::split(&document)?;
        let text = complete(&text);
        let Current {
            rules: current,
            tokens,
            ..
        } = Current::read(&mut node.admin().await?, "").await?;
        // The revision makes the node reject the change if a token is revoked after this check.
        let revision = printed.unwrap_or(current.revision);
        let stored = StoredRules::parse(&current.text);
        stored.check_tokens(&text, printed.is_some())?;
        let text = stored.replaced_by(&text);
        let new = access::Access::read(&document)
            .and_then(|access| access.with_tokens(&tokens).check_token_names());
        let mut warnings = access::Access::read(&text)
            .map(|access| access.with_tokens(&tokens).warnings())
            .unwrap_or_default();
        if printed.is_none() {
            warnings.extend(token_warnings(&current.text, &document));
            warnings.extend(new.iter().filter_map(tokens_without_rules));
        }
        let rules = Rules { text, revision };
        if self.confirmation.dry_run {
            new?;
            return preview(node, rules, warnings, output).await;
        }
        let mut admin = node.admin().await?;
        // The node decides whether the rules are valid, but the local error has the file's line
        // numbers.
        let change =
            async |consent: Consent| Ok(admin.set_access(consent.request(rules.clone())).await?);
        let is_invalid = |error: &anyhow::Error| {
            let status = error.downcast_ref::<Status>();
            status.is_some_and(|status| status.code() == Code::InvalidArgument)
        };
        let message = match (self.confirmation.confirming(change).await, new) {
            (Ok(response), _) => response.into_inner().message,
            (Err(remote), Err(local)) if is_invalid(&remote) => return Err(local.into()),
            (Err(error), _) => return Err(error),
        };
        report(&message, warnings, output);
        Ok(())
    }
}

/// Shows what the rules would change. A flag on SetAccess would be simpler, but a node of
/// release 1.4.0 would ignore it and make the change.
async fn preview(
    node: &NodeArgs,
    rules: Rules,
    warnings: Vec<String>,
    output: Output,
) -> anyhow::Result<()> {
    let request = ApplyRequest {
        access: Some(apply_request::Access::AccessPreview(rules)),
        dry_run: true,
        ..ApplyRequest::default()
    };
    let mut response = changes::call(node, request).await?;
    response.warnings.extend(warnings);
    changes::report(&response, output);
    Ok(())
}

/// Returns warnings about the tokens that a document without a revision removes or adds. Its author
/// may not know of the removed tokens, and an earlier release may have revoked the added ones
/// without recording it.
fn token_warnings(old: &str, new: &str) -> Vec<String> {
    let changes = access::AccessChanges::between(old, new).unwrap_or_default();
    let mut warnings = Vec::new();
    if !changes.revoked_tokens.is_empty() {
        warnings.push(format!(
            "these tokens are revoked, since the document does not have them: {}. It has no line \
             `# revision N`, which guards against that in a copy from `weir access`",
            changes.revoked_tokens.join(", ")
        ));
    }
    if !changes.revived_tokens.is_empty() && !old.is_empty() {
        let names = changes.revived_tokens.join(", ");
        warnings.push(format!("the document adds these tokens: {names}"));
    }
    warnings
}

/// Returns a warning about the tokens that the author of a document may expect it to revoke.
fn tokens_without_rules(rules: &access::Access) -> Option<String> {
    let stored = rules.credentials().filter(|credential| {
        matches!(credential.identity, Identity::Token(_)) && !rules.has_token(&credential.name)
    });
    let mut names: Vec<_> = stored
        .filter(|credential| !rules.names_token(&credential.identity))
        .map(|credential| &*credential.name)
        .collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| {
        format!(
            "no rule names these tokens, but they stay valid until you revoke them: {}",
            names.join(", ")
        )
    })
}

/// Prints the node's message and the warnings. Lines of the message after the first are effects and
/// further warnings.
fn report(message: &str, mut warnings: Vec<String>, output: Output) {
    let mut lines = message.split("\nwarning: ");
    let text = lines.next().unwrap_or_default();
    let mut effects = text.split("\neffect: ");
    let message = effects.next();
    let effects = Vec::from_iter(effects);
    warnings.extend(lines.map(str::to_owned));
    if output.json {
        return say_json(&json!({"message": message, "warnings": warnings, "effects": effects}));
    }
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
    say(text);
}

impl Keys {
    async fn run(self, node: &NodeArgs, output: Output) -> anyhow::Result<()> {
        let keys = rules_file::read_text(&self.file)?;
        let replace = |rules: &str, _: &Current| {
            Ok((
                edit::replace_keys(rules, &self.name, keys.trim())?,
                TokenEdit::default(),
            ))
        };
        // Replacing the keys is all that this command does, so it needs no further confirmation.
        report(
            &change(node, "", Consent::Confirmed, replace).await?.1,
            Vec::new(),
            output,
        );
        Ok(())
    }
}

impl Explain {
    /// Returns the identity with its role or claims.
    fn caller(&self, access: &access::Access) -> Identity {
        let mut claims = Claims::new();
        for (name, value) in self.claim.clone() {
            claims.entry(name).or_default().push(value);
        }
        let known = access
            .credentials()
            .filter(|credential| credential.identity == self.who && claims.is_empty());
        match (
            known.max_by_key(|credential| credential.expires_at),
            &self.who,
        ) {
            (Some(token), _) => token.identity.clone(),
            (_, Identity::Token(name)) => {
                Identity::Token(Principal::new(name.to_string(), None, claims))
            }
            (_, Identity::Person(name)) => {
                Identity::Person(Principal::new(name.to_string(), None, claims))
            }
            (_, other) => other.clone(),
        }
    }

    async fn run(self, node: &NodeArgs, output: Output) -> anyhow::Result<()> {
        let (text, tokens) = match &self.file {
            Some(file) => (
                complete(&rules_file::read_text(file)?),
                ClientTokens::default(),
            ),
            None => {
                let current = Current::read(&mut node.admin().await?, "").await?;
                (current.rules.text, current.tokens)
            }
        };
        let access = access::Access::read(&text)?.with_tokens(&tokens);
        if let Identity::Token(name) = &self.who
            && !name.contains(':')
            && access.credential(name).is_none()
        {
            note(&format!(
                "warning: there is no token {name:?}; this is what it could do if there were"
            ));
        }
        let verdict = access.decide(
            &self.caller(&access),
            self.port,
            &access.canonical_instance(self.instance.clone()),
        );
        let document = json!({
        "who": self.who.to_string(),
                "instance": self.instance,
                "port": self.port,
                "may": verdict.may.map_or("nothing", Permission::name),
                "rule": verdict.rule,
        });
        let may = verdict.may.map_or("do nothing", Permission::name);
        let reason = match verdict.rule {
            _ if verdict.awaits_sign_in() => {
                "the rules have changed since their last sign-in, and they must sign in again \
                 for anything more"
                    .into()
            }
            Some(number) => format!("rule {number} says so"),
            None if !access.has_rules() => "there are no rules".into(),
            None => "no rule matches".into(),
        };
        output.report(format_args!("{} may {may}: {reason}", self.who), &document);
        Ok(())
    }
}
