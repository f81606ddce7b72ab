//! `weir access`: shows and changes the access rules.

use std::{fs, path::PathBuf, process::ExitCode, sync::Arc};

use anyhow::Context;
use clap::{Args, Subcommand};
use rand::distr::{Alphanumeric, SampleString};
use serde::Deserialize;
use toml::Spanned;
use weir_proto::cluster::{GetAccessRequest, Rules};

use super::{NodeArgs, admin_client, block_on, rules_file, say, terminal::note};
use crate::{
    access::{self, Identity, Right, is_label, token_hash},
    tls::CertificateNames,
};

/// Sample that is printed while there are no rules.
const SAMPLE: &str = include_str!("../../samples/access.toml");

/// Letters and digits of a token: 256 random bits.
const TOKEN_CHARACTERS: usize = 43;

/// Show or change the access rules
///
/// The rules say who may pull, store (upload blobs), push (set refs) and admin (change the
/// cluster). They are one TOML document for all nodes. Without rules everybody may do
/// everything; then a sample is printed.
///
/// Examples:
///   weir access > access.toml
///   weir access set access.toml
///   weir access token ci
///   weir access explain token:ci --instance main
#[derive(Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true)]
pub(super) struct Access {
    #[command(subcommand)]
    command: Option<AccessCommand>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Subcommand)]
enum AccessCommand {
    Set(Set),
    Token(Token),
    Keys(Keys),
    Explain(Explain),
}

/// Replace the access rules
///
/// They apply to all nodes at once. A call that has begun goes on.
///
/// The first line of what `weir access` prints is the revision of the rules. A document with
/// it is refused if somebody has changed them since; one without it replaces what there is.
#[derive(Args)]
struct Set {
    #[command(flatten)]
    node: NodeArgs,
    /// The new document; - for standard input
    file: PathBuf,
}

/// Create a token
///
/// Prints it once: the cluster keeps its hash alone. A rule has to say what it may do. To
/// withdraw it, delete its entry from the rules.
///
/// Example:
///   weir access token ci > /run/secrets/weir
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Token {
    #[command(flatten)]
    node: NodeArgs,
    /// Name for rules and logs
    name: String,
}

/// Replace the public keys of a service that signs tokens
///
/// Takes the JWKS file that the service publishes, and leaves the rest of the rules as it is.
/// Run it daily to follow the service's key rotation.
///
/// Example:
///   curl -f https://gitlab.example.com/oauth/discovery/keys | weir access keys gitlab -
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Keys {
    #[command(flatten)]
    node: NodeArgs,
    /// Name of its jwt entry in the rules
    name: String,
    /// The JSON Web Key Set; - for standard input
    file: PathBuf,
}

/// Say what somebody may do, and which rule decides it
///
/// Example:
///   weir access explain certificate:ci.example --instance main
#[derive(Args)]
#[command(verbatim_doc_comment)]
struct Explain {
    #[command(flatten)]
    node: NodeArgs,
    /// anonymous, certificate:NAME or token:NAME
    #[arg(value_parser = identity)]
    who: Identity,
    #[arg(long, default_value = "", hide_default_value = true)]
    instance: String,
    /// Client port that it connects to
    #[arg(long, default_value_t = 8980)]
    port: u16,
    /// Rules that are not in force yet
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

fn identity(text: &str) -> Result<Identity, String> {
    match text.split_once(':') {
        None if text == "anonymous" => Ok(Identity::Anonymous),
        Some(("token", name)) => Ok(Identity::Token(name.into())),
        Some(("certificate", name)) => Ok(Identity::Certificate(Arc::new(CertificateNames {
            common: Some(name.into()),
            ..CertificateNames::default()
        }))),
        _ => Err("expected anonymous, certificate:NAME or token:NAME".into()),
    }
}

impl Access {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        block_on(async {
            match self.command {
                None => show(&self.node).await?,
                Some(AccessCommand::Set(set)) => set.run().await?,
                Some(AccessCommand::Token(token)) => token.run().await?,
                Some(AccessCommand::Keys(keys)) => keys.run().await?,
                Some(AccessCommand::Explain(explain)) => explain.run().await?,
            }
            Ok(ExitCode::SUCCESS)
        })?
    }
}

async fn get(node: &NodeArgs) -> anyhow::Result<Rules> {
    let mut admin = admin_client::connect(node).await?;
    let rules = admin.get_access(GetAccessRequest {}).await;
    Ok(rules.map_err(admin_client::explain)?.into_inner())
}

async fn set(node: &NodeArgs, rules: Rules) -> anyhow::Result<String> {
    let mut admin = admin_client::connect(node).await?;
    let changed = admin.set_access(rules).await;
    Ok(changed.map_err(admin_client::explain)?.into_inner().message)
}

async fn show(node: &NodeArgs) -> anyhow::Result<()> {
    rules_file::print(&get(node).await?, "everybody may do everything", SAMPLE);
    Ok(())
}

impl Set {
    async fn run(self) -> anyhow::Result<()> {
        let rules = match rules_file::read(&self.file)? {
            (text, Some(revision)) => Rules { text, revision },
            (text, None) => Rules {
                revision: get(&self.node).await?.revision,
                text,
            },
        };
        say(set(&self.node, rules).await?);
        Ok(())
    }
}

/// Creates a token that nobody can guess, and that no shell or program takes for an option.
pub(super) fn new_token() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), TOKEN_CHARACTERS)
}

/// The entry of a token in the rules, which has its hash alone.
pub(super) fn token_entry(name: &str, token: &str) -> String {
    let hash = token_hash(token);
    format!("\n[[token]]\nname = {name:?}\nsha256 = {hash:?}\n")
}

impl Token {
    async fn run(self) -> anyhow::Result<()> {
        let name = &self.name;
        anyhow::ensure!(
            is_label(name),
            "{name:?}: expected a name of letters, digits, - _ . and @"
        );
        let token = new_token();
        let mut rules = get(&self.node).await?;
        // A table at the end of a TOML document is right whatever is before it.
        rules.text += &token_entry(name, &token);
        set(&self.node, rules).await?;
        note(&format!(
            "This is shown once. A rule with who = \"token:{name}\" says what it may do."
        ));
        say(token);
        Ok(())
    }
}

impl Keys {
    async fn run(self) -> anyhow::Result<()> {
        let keys = rules_file::read_text(&self.file)?;
        let mut rules = get(&self.node).await?;
        replace_keys(&mut rules.text, &self.name, keys.trim())?;
        say(set(&self.node, rules).await?);
        Ok(())
    }
}

fn replace_keys(rules: &mut String, name: &str, keys: &str) -> anyhow::Result<()> {
    #[derive(Deserialize)]
    struct Document {
        #[serde(default)]
        jwt: Vec<Service>,
    }
    #[derive(Deserialize)]
    struct Service {
        name: String,
        keys: Spanned<String>,
    }
    let mut services = toml::from_str::<Document>(rules)?.jwt.into_iter();
    let service = services.find(|service| service.name == name);
    let service = service.with_context(|| format!("the rules have no [[jwt]] named {name:?}"))?;
    rules.replace_range(service.keys.span(), &toml::Value::from(keys).to_string());
    Ok(())
}

impl Explain {
    async fn run(self) -> anyhow::Result<()> {
        let text = match &self.file {
            Some(file) => fs::read_to_string(file)
                .with_context(|| format!("cannot read {}", file.display()))?,
            None => get(&self.node).await?.text,
        };
        let access = access::Access::parse(&text)?;
        let verdict = access.decide(&self.who, self.port, &self.instance);
        let may = verdict.may.map_or("do nothing", Right::name);
        let why = match verdict.rule {
            Some(number) => format!("rule {number} says so"),
            None if verdict.may.is_some() => "there are no rules".into(),
            None => "no rule is for it".into(),
        };
        say(format_args!("{} may {may}: {why}", self.who));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_change_nothing_else_in_the_rules() {
        let old = "[[jwt]]\nname = 'a'\nkeys = '1'\n[[jwt]] # ours\nkeys = '2'\nname = 'b'\n";
        let mut rules = old.to_owned();
        replace_keys(&mut rules, "b", r#"{"keys":[]}"#).unwrap();
        assert_eq!(rules, old.replace('2', r#"{"keys":[]}"#));
        replace_keys(&mut rules, "c", "").unwrap_err();
    }
}
