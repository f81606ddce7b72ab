//! Parses the TOML document in which operators write the retention rules.

use serde::Deserialize;
use weir_core::types::{
    glob::Glob,
    instance_name::{impossible_instance, invisible_character, unlikely_instance},
    printable::printable,
    units::parse_duration,
};
use weir_metadata::refs::{artifact_name::normal_element, manifest::ArtifactParts};

use super::rules::{Keep, MAX_RULES, NO_RULE, PINS, Rule, Rules};

/// Maximum length of a rule's name, in bytes.
const NAME_BYTES: usize = 64;

/// An error in a retention rules document.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("{0}")]
    Toml(String),
    #[error("rule {name:?}: {fault}")]
    Rule { name: String, fault: String },
    #[error("there are {0} rules, expected at most {MAX_RULES}")]
    TooMany(usize),
}

/// The faults of a valid rules document, and warnings about it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Remarks {
    pub(super) faults: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// The schema of the rules document, for files that embed it as a section.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    #[serde(default, rename = "rule")]
    rules: Vec<RuleEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleEntry {
    name: String,
    instance: Option<String>,
    project: Option<String>,
    element: Option<String>,
    uri: Option<String>,
    older_than: Option<String>,
    keep: Option<String>,
    #[serde(default)]
    since: Since,
    #[serde(default)]
    keep_last: u32,
    build_trees: Option<String>,
    sources: Option<String>,
    build_roots: Option<String>,
    archive: Option<bool>,
    failed: Option<bool>,
    immutable: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Since {
    #[default]
    Push,
    Use,
}

pub(super) fn parse(text: &str) -> Result<Rules, DocumentError> {
    let document: Document = toml::from_str(text)
        .map_err(|error| DocumentError::Toml(error.to_string().trim_end().to_owned()))?;
    if document.rules.len() > MAX_RULES {
        return Err(DocumentError::TooMany(document.rules.len()));
    }
    let mut rules: Vec<Rule> = Vec::new();
    let mut remarks = Remarks::default();
    for entry in document.rules {
        entry.remark(&mut remarks);
        let name = entry.name.clone();
        let known = rules.iter().any(|rule| rule.name == name);
        let read = if known {
            Err("two rules have this name".into())
        } else {
            entry.read()
        };
        rules.push(read.map_err(|fault| DocumentError::Rule { name, fault })?);
    }
    let mut rules = Rules::new(rules);
    rules.remarks = remarks;
    Ok(rules)
}

/// Returns a warning for a duration such as `6m`. It means minutes, but people often intend months
/// when they write a retention period.
#[must_use]
pub fn minutes_warning(text: &str) -> Option<String> {
    let text = text.trim();
    let before = text.strip_suffix('m')?.trim_end();
    let number = &before[before.trim_end_matches(|c: char| c.is_ascii_digit()).len()..];
    // After hours, as in 1h30m, the `m` is not ambiguous.
    let is_ambiguous = !number.is_empty() && !before.contains('h');
    is_ambiguous.then(|| {
        format!("{number}m means {number} minutes; write {number}mo for months, or {number}min")
    })
}

/// Returns `true` if `text` is the word "forever", ignoring case and surrounding whitespace.
#[must_use]
pub fn is_forever(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("forever")
}

impl RuleEntry {
    fn remark(&self, remarks: &mut Remarks) {
        let rule = format!("rule {:?}", self.name);
        let dead = self.impossible_names();
        remarks
            .faults
            .extend(dead.map(|name| format!("{rule}: {name}")));
        let mut warn = |text: String| remarks.warnings.push(format!("{rule}: {text}"));
        if printable(&self.name) != self.name {
            warn("the name has control characters, which are shown escaped".into());
        }
        if [PINS, NO_RULE].contains(&&*self.name) {
            warn("reports use this name for something else; choose another".into());
        }
        if let Some(instance) = &self.instance {
            let prefix = instance.split('*').next().unwrap_or_default();
            let advice = match prefix.trim_matches('/') {
                "" => "for all instances, leave it out".to_owned(),
                name => format!("{name:?} matches that instance and those below it"),
            };
            if instance.contains('*') || instance.trim_matches('/') != instance {
                warn(format!(
                    "instance = {instance:?} is not a pattern, so the rule keeps nothing; {advice}"
                ));
            } else if let Some(advice) = unlikely_instance(instance) {
                warn(format!("no client sends instance = {instance:?}. {advice}"));
            }
        }
        self.empty_selections().for_each(&mut warn);
        for (key, time) in [
            ("keep", &self.keep),
            ("older_than", &self.older_than),
            ("build_trees", &self.build_trees),
            ("sources", &self.sources),
            ("build_roots", &self.build_roots),
        ] {
            let Some(time) = time else { continue };
            if let Some(warning) = minutes_warning(time) {
                warn(format!("{key}: {warning}"));
            }
        }
    }

    /// Describes each name in the rule that no client can send.
    fn impossible_names(&self) -> impl Iterator<Item = String> {
        let names = [
            ("instance", &self.instance),
            ("project", &self.project),
            ("element", &self.element),
            ("uri", &self.uri),
        ];
        names.into_iter().filter_map(|(key, name)| {
            let name = name.as_deref()?;
            let reason = match key {
                "instance" => impossible_instance(name)?,
                _ => invisible_character(name)?.into(),
            };
            Some(format!("{key} = {name:?} never matches, because {reason}"))
        })
    }

    /// Returns a warning for each condition of the rule that no BuildStream or Bazel ref can meet.
    fn empty_selections(&self) -> impl Iterator<Item = String> {
        let project = self
            .project
            .as_ref()
            .filter(|project| project.contains(['/', ',', ' ']));
        let project =
            project.map(|project| format!("project = {project:?} is not the name of one project"));
        let element = self
            .element
            .as_ref()
            .filter(|element| element.contains(','));
        let element = element.map(|element| format!("element = {element:?} is not one element"));
        let uri = self.uri.as_ref().filter(|uri| !uri.contains([':', '*']));
        let uri = uri.filter(|uri| uri.ends_with(".bst") || !uri.contains('/'));
        let uri = uri.map(|uri| format!("uri = {uri:?} is not a whole URI and has no *"));
        let time = |text: &Option<String>| parse_duration(text.as_ref()?).ok();
        let ages = time(&self.older_than).zip(time(&self.keep));
        let has_ended = ages.is_some_and(|(older_than, keep)| older_than >= keep);
        let age = (has_ended && self.since == Since::Push && self.keep_last == 0)
            .then(|| "keep, which counts from the push, ends before older_than begins".to_owned());
        let causes = [project, element, uri, age].into_iter().flatten();
        causes.map(|cause| format!("{cause}, so the rule keeps nothing"))
    }

    fn read(self) -> Result<Rule, String> {
        if self.name.is_empty() || self.name.len() > NAME_BYTES {
            return Err(format!("expected a name of 1 to {NAME_BYTES} bytes"));
        }
        let keep = match (self.keep.as_deref(), self.since) {
            (None, Since::Use) => return Err("since requires keep".into()),
            (None, Since::Push) if self.keep_last == 0 => {
                return Err("expected keep, keep_last or both: it keeps nothing".into());
            }
            (None, Since::Push) => None,
            (Some(time), _) if is_forever(time) => Some(Keep::Forever),
            (Some(time), Since::Push) => Some(Keep::SincePush(seconds("keep", time)?)),
            (Some(time), Since::Use) => Some(Keep::SinceUse(seconds("keep", time)?)),
        };
        let immutable = self.immutable.unwrap_or(false);
        if immutable && self.failed == Some(true) {
            return Err(
                "failed builds cannot be immutable, because a success always replaces them".into(),
            );
        }
        if immutable && self.older_than.is_some() {
            return Err(
                "immutable applies from the first push on, so it cannot have older_than".into(),
            );
        }
        let mut shorter = Vec::new();
        for (key, part, time) in [
            ("build_trees", ArtifactParts::BUILD_TREE, &self.build_trees),
            ("sources", ArtifactParts::SOURCES, &self.sources),
            ("build_roots", ArtifactParts::BUILD_ROOT, &self.build_roots),
        ] {
            if let Some(time) = time {
                shorter.push((part, seconds(key, time)?));
            }
        }
        let older_than = self.older_than.as_deref();
        Ok(Rule {
            name: self.name,
            instance: self.instance,
            project: self.project.map(|text| glob("project", text)).transpose()?,
            element: self
                .element
                .map(|text| glob("element", normal_element(&text)))
                .transpose()?,
            uri: self.uri.map(|text| glob("uri", text)).transpose()?,
            older_than: older_than.map_or(Ok(0), |time| seconds("older_than", time))?,
            keep,
            keep_last: self.keep_last,
            shorter,
            archive: self.archive.unwrap_or(false),
            failed: self.failed,
            immutable,
        })
    }
}

fn glob(key: &str, text: String) -> Result<Glob, String> {
    match text.matches('*').count() {
        0 | 1 if !text.is_empty() => Ok(Glob::new(text)),
        _ => Err(format!(
            "{key} = {text:?}: expected a name, with one * at most"
        )),
    }
}

fn seconds(key: &str, text: &str) -> Result<u64, String> {
    let forever = if key == "keep" {
        ", or \"forever\""
    } else {
        ""
    };
    let duration = parse_duration(text).map_err(|error| format!("{key} = {error}{forever}"))?;
    Ok(duration.as_secs())
}
