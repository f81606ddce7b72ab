//! Reads the document of `weir apply`.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, anyhow, bail, ensure};
use serde::Deserialize;
use toml::{Table, Value};
use toml_edit::{DocumentMut, Item};
use weir_admin::sources::archive::to_message;
use weir_proto::cluster::{
    ApplyRequest,
    apply_request::{Access, Upstreams},
};
use weir_replication::retention::{self, rules::Rules};

use super::options;
use crate::cli::shared::{access_rules::complete, archive_args, settings, upstream_args};

/// The sections of a `weir apply` document, each in the form that the section's own command
/// accepts.
pub struct ClusterDocument {
    pub(crate) access: Option<String>,
    pub(crate) retention: Option<String>,
    /// Assignments in the form `name=value`.
    settings: Vec<String>,
    upstreams: Option<Vec<upstream_args::Add>>,
    archive: Option<archive_args::Set>,
}

/// The document as deserialized from TOML. The node parses the rules again; they are typed here so
/// that errors have the file's line numbers.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sections {
    access: Option<weir_auth::access::Document>,
    retention: Option<retention::document::Document>,
    #[serde(default)]
    settings: Table,
    upstream: Option<Vec<Table>>,
    archive: Option<Table>,
}

impl ClusterDocument {
    /// Parses a document without reading any file. Names of CA files are relative to `directory`.
    pub fn parse(text: &str, directory: &Path) -> anyhow::Result<Self> {
        let text = &text.replace("\r\n", "\n");
        let sections: Sections = toml::from_str(text).map_err(|error| locate(&error, text))?;
        let layout: DocumentMut = text.parse()?;
        ensure!(
            layout
                .get("access")
                .and_then(|item| item.get("token"))
                .is_none(),
            "remove [[access.token]]: this command keeps the cluster's tokens as they are, and \
             `weir client-token` manages them"
        );
        let mut settings = BTreeMap::new();
        flatten("", &sections.settings, &mut settings).context("settings")?;
        let upstreams = sections.upstream.map(|tables| {
            let parse = |(number, table): (usize, &Table)| {
                options::parse(table, directory).with_context(|| format!("upstream {number}"))
            };
            (1..).zip(&tables).map(parse).collect::<Result<_, _>>()
        });
        let archive = sections
            .archive
            .map(|archive| options::parse(&archive, directory));
        let document = Self {
            access: sections
                .access
                .map(|_| rules_text(&layout, "access"))
                .transpose()?,
            retention: sections
                .retention
                .map(|_| rules_text(&layout, "retention"))
                .transpose()?,
            settings: settings
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
            upstreams: upstreams.transpose()?,
            archive: archive.transpose().context("archive")?,
        };
        // A command that failed leaves an empty file, which must not pass as "unchanged".
        ensure!(
            !settings.is_empty() || layout.iter().any(|(name, _)| name != "settings"),
            "the document is empty; `weir apply --print` prints one to start from"
        );
        Ok(document)
    }

    /// Returns warnings about retention rules and settings that are valid but probably unintended.
    pub(super) fn warnings(&self) -> Vec<String> {
        let rules = Rules::parse(self.retention.as_deref().unwrap_or_default()).unwrap_or_default();
        let of_rules = rules
            .warnings()
            .iter()
            .map(|warning| format!("retention rules: {warning}"));
        of_rules.chain(settings::warnings(&self.settings)).collect()
    }

    /// Builds the request, and reads the CA files that the document names.
    pub(super) fn into_request(self) -> anyhow::Result<ApplyRequest> {
        let upstreams = self.upstreams.map(|all| {
            let request = |(number, add): (usize, upstream_args::Add)| {
                add.request().with_context(|| format!("upstream {number}"))
            };
            (1..).zip(all).map(request).collect::<Result<_, _>>()
        });
        let archive = self.archive.map(|set| set.config(None)).transpose();
        Ok(ApplyRequest {
            access: self
                .access
                .as_deref()
                .map(complete)
                .map(Access::AccessRules),
            retention_rules: self.retention,
            settings: self.settings,
            upstreams: upstreams.transpose()?.map(|entries| Upstreams { entries }),
            archive: archive.context("archive")?.map(to_message),
            ..ApplyRequest::default()
        })
    }
}

/// Converts a TOML error into one that gives the line number. The line is not quoted, because it
/// may contain a secret by mistake.
fn locate(error: &toml::de::Error, text: &str) -> anyhow::Error {
    let before = text.bytes().take(error.span().map_or(0, |span| span.start));
    let line = before.filter(|byte| *byte == b'\n').count() + 1;
    let advice = match error.message() {
        "invalid type: map, expected a sequence" => "; write this header as [[...]]",
        "invalid type: sequence, expected a map" => "; write this header as [...]",
        other if other.starts_with("unknown field `rule`, expected one of `access`") => {
            "; write [[access.rule]] or [[retention.rule]]"
        }
        _ => "",
    };
    anyhow!("line {line}: {}{advice}", error.message())
}

/// Returns a section of rules, with its comments, as a standalone TOML document.
fn rules_text(document: &DocumentMut, name: &str) -> anyhow::Result<String> {
    let section = document.get(name).and_then(Item::as_table_like);
    let section = section.with_context(|| format!("{name}: expected [[{name}.rule]] tables"))?;
    let mut rules = DocumentMut::new();
    for (key, item) in section.iter() {
        rules.insert(key, item.clone());
    }
    Ok(rules.to_string().trim_start().into())
}

/// Collects the settings of a table under their dotted names, with values in command-line syntax.
fn flatten(
    prefix: &str,
    table: &Table,
    settings: &mut BTreeMap<String, String>,
) -> anyhow::Result<()> {
    for (key, value) in table {
        let name = format!("{prefix}{key}");
        let text = match value {
            Value::Table(inner) => {
                flatten(&format!("{name}."), inner, settings)?;
                continue;
            }
            Value::String(text) => text.clone(),
            Value::Boolean(true) => "on".into(),
            Value::Boolean(false) => "off".into(),
            Value::Array(list) if list.is_empty() => "off".into(),
            Value::Array(list) => {
                match list.iter().map(Value::as_str).collect::<Option<Vec<_>>>() {
                    Some(texts) => texts.join(","),
                    None => bail!("{name}: expected a list of strings"),
                }
            }
            other => other.to_string(),
        };
        ensure!(
            settings.insert(name.clone(), text).is_none(),
            "{name} is set twice"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(text: &str) -> anyhow::Result<ApplyRequest> {
        ClusterDocument::parse(text, Path::new("/missing"))?.into_request()
    }

    #[test]
    fn equivalent_spellings_give_the_same_request() {
        let sample = include_str!("../../../../../deploy/config/cluster.toml");
        let archive = |line| format!("[archive]\nurl = 's3://backups'\n{line}");
        for (one, other) in [
            (sample, &*sample.replace('\n', "\r\n")),
            (
                "[settings.repair]\nrate = false",
                "settings.'repair.rate' = 'off'",
            ),
            (
                "settings.refs.index_only = ['a', 'b']",
                "settings.refs.index_only = 'a,b'",
            ),
            ("settings.replicas = 2", "settings.replicas = '2'"),
            (
                &archive("backup-every = '1h'"),
                &archive("backup_every = '60 min'"),
            ),
        ] {
            assert_eq!(request(one).unwrap(), request(other).unwrap());
        }
    }

    #[test]
    fn errors_name_their_cause_and_no_secret() {
        let archive = |line| format!("[archive]\nurl = 's3://backups'\n{line}");
        for (text, cause) in [
            ("# nothing\n[settings]", "is empty"),
            ("[[rule]]", "write [[access.rule]]"),
            ("[upstream]", "as [[...]]"),
            ("[[archive]]", "as [...]"),
            (
                "[settings]\n\n[[access.rule]]\nsecret = 'hunter2'",
                "line 4: unknown field `secret`",
            ),
            (
                "[[access.token]]\nname = 'a'\nsha256 = 'hunter2'",
                "client-token",
            ),
            (
                "[settings]\nrepair.rate = 1\n'repair.rate' = 2",
                "set twice",
            ),
            (
                "[[upstream]]\nname = 'a'",
                "upstream 1: the key url is missing",
            ),
            (
                "[[upstream]]\nname = 'a'\nurl = 'https://me:hunter2@a.example'",
                "credentials",
            ),
            (&archive("secret_key = 'hunter2'"), "unknown key"),
            (&archive("grace = 7"), "the unit is missing"),
            (&archive("take_over = true"), "one-time action"),
            (&archive("bucket_ca = 'ca.pem'"), "/missing/ca.pem"),
        ] {
            let error = format!("{:#}", request(text).unwrap_err());
            assert!(
                error.contains(cause) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
