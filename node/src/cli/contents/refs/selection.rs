//! The options that select refs, and the check that a command found what they name.

use std::{collections::BTreeSet, path::PathBuf};

use anyhow::{bail, ensure};
use clap::Args;
use tonic::{Code, Status, Streaming};
use weir_admin::{artifact_keys::ArtifactKeys, pin_label};
use weir_core::types::{
    glob::Glob,
    instance_name::unlikely_instance,
    printable::{printable, shell_word},
};
use weir_metadata::refs::{
    artifact_name::{ArtifactName, normal_element},
    rows::pins_of_row,
};
use weir_proto::cluster::{NamedPin, RefFilter, RefRow};

use super::{instances::Instances, key_list};
use crate::cli::{
    NodeArgs, Output,
    shared::{
        admin_client::Client,
        errors::explain_status,
        identity,
        runner::Exit,
        terminal::{json_help, note, warn_once},
        times::Moment,
    },
};

#[derive(Args)]
#[command(mut_args = json_help("Print JSON, one document per line"))]
pub(crate) struct Selection {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// URI of the refs; one * is a wildcard
    #[arg(value_name = "URI")]
    uri: Option<String>,
    /// Only artifacts of this BuildStream element, as bst prints it; one * is a wildcard
    #[arg(long, value_name = "NAME")]
    element: Option<String>,
    /// Only artifacts of this BuildStream project; one * is a wildcard
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Only artifacts with these cache keys or names, as `bst show` prints them: a file, or - for
    /// standard input
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// Only those pushed by this identity, e.g. certificate:ci or token:*
    #[arg(long, value_name = "IDENTITY")]
    by: Option<String>,
    /// Only those pushed since this time: 2026-11-02T08:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    since: Option<Moment>,
    /// Only this instance and those below it
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Only those with an active pin
    #[arg(long)]
    pub(super) pinned: bool,
    /// Only those with this pin, even if it has expired. An unnamed pin is matched by its
    /// note; one * is a wildcard
    #[arg(long, value_name = "NAME")]
    pub(super) pin: Option<String>,
    /// Only BuildStream artifacts of failed builds
    #[arg(long)]
    pub(super) failed: bool,
    /// Only artifacts with sources, a build tree or a build root, and the refs of source caches
    #[arg(long)]
    pub(super) with_sources: bool,
    #[command(flatten)]
    pub(crate) output: Output,
    #[arg(skip)]
    pub(super) stale: bool,
}

/// Whether it is an error if a selection matches nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnEmpty {
    Error,
    /// Not an error, unless an entry of `--keys` has no artifact.
    Allowed,
    /// Never an error, because what was to be removed is already absent.
    Expected,
}

impl OnEmpty {
    pub(super) fn of_keeping(allow_empty: bool) -> Self {
        if allow_empty {
            Self::Allowed
        } else {
            Self::Error
        }
    }

    pub(super) fn of_removal(allow_empty: bool) -> Self {
        if allow_empty {
            Self::Expected
        } else {
            Self::Error
        }
    }
}

/// Counts the refs that a command has processed, and tracks the keys that have not matched yet.
pub(crate) struct Tally<'a> {
    selection: &'a Selection,
    pub(super) filter: RefFilter,
    keys: ArtifactKeys,
    /// The keys whose element the list names, with that element.
    pub(super) elements: Vec<(String, String)>,
    unmatched_keys: BTreeSet<String>,
    instances: Instances,
    pub(crate) selected: u64,
    failed: u64,
}

impl Selection {
    /// Fails if no condition is given, so that a command does not affect all refs by accident.
    pub(super) fn require_condition(&self) -> anyhow::Result<()> {
        let names = [&self.uri, &self.element, &self.project, &self.by, &self.pin];
        ensure!(
            names.iter().any(|name| name.is_some())
                || self.keys.is_some()
                || self.since.is_some()
                || self.failed
                || self.with_sources,
            "select refs with a URI, --element, --keys, --by or --since; the URI '*' is every ref"
        );
        Ok(())
    }

    /// Returns `true` if the refs are named one by one, and not selected by a pattern.
    pub(super) fn names_refs(&self) -> bool {
        self.keys.is_some() || self.uri.as_ref().is_some_and(|uri| !uri.contains('*'))
    }

    /// Reads the keys and builds the filter. With `judged`, the node also reports which rules
    /// retain each ref.
    pub(crate) async fn begin(&self, judged: bool) -> anyhow::Result<Tally<'_>> {
        // A node would treat an empty name as matching everything.
        let element = self.element.as_deref().map(normal_element);
        let names = [&self.uri, &element, &self.project, &self.by, &self.pin];
        ensure!(
            !names.into_iter().flatten().any(String::is_empty),
            "the URI, --element, --project, --by or --pin is empty; '*' matches everything"
        );
        let text = |option: &Option<String>| option.clone().unwrap_or_default();
        let key_list::KeyList {
            entries: keys,
            elements,
        } = match &self.keys {
            Some(file) => key_list::read(file)?,
            None => key_list::KeyList::default(),
        };
        let since = Moment::resolve(self.since, &self.node).await?;
        let filter = RefFilter {
            uri: text(&self.uri),
            pushed_by: text(&self.by),
            pushed_since: since.unwrap_or_default(),
            instance: self.instance.clone(),
            project: text(&self.project),
            element: text(&self.element),
            keys: keys.iter().cloned().collect(),
            pinned: self.pinned.then_some(true),
            pin: text(&self.pin),
            judged,
            stale: self.stale,
            failed: self.failed,
            with_sources: self.with_sources,
            brief: false,
            with_fallback: false,
        };
        Ok(Tally {
            selection: self,
            filter,
            keys: ArtifactKeys::new(keys.iter().cloned()),
            unmatched_keys: keys,
            elements,
            instances: Instances::default(),
            selected: 0,
            failed: 0,
        })
    }

    /// Returns the pins of a row that `--pin` selects.
    pub(super) fn pins_of(&self, row: &RefRow) -> Vec<NamedPin> {
        let mut pins = pins_of_row(row);
        if let Some(glob) = self.pin.clone().map(Glob::new) {
            pins.retain(|pin| glob.fits(pin_label(&pin.name, &pin.note)));
        }
        pins
    }

    /// Converts the failure of a read into an error, which suggests `--stale` if that could help.
    pub(super) fn explain_read(&self, status: Status) -> anyhow::Error {
        if status.code() != Code::Unavailable || self.stale {
            return status.into();
        }
        let reason = explain_status(&status);
        anyhow::anyhow!("{reason}\nTo read the refs that this node has, add --stale")
    }

    /// Returns hints about likely mistakes, for a selection that matched nothing.
    fn hints(&self) -> Vec<String> {
        let mut hints = Vec::from_iter(self.by.as_deref().and_then(identity::hint));
        if self
            .instance
            .as_ref()
            .is_some_and(|name| name.contains('*'))
        {
            hints.push("--instance takes no pattern: it includes the instances below it".into());
        }
        if self
            .instance
            .as_deref()
            .and_then(unlikely_instance)
            .is_some()
        {
            hints.push("--instance is one name as clients send it, such as team/project".into());
        }
        if self
            .project
            .as_ref()
            .is_some_and(|project| project.contains(['/', ',']))
        {
            hints.push("--project is the name in one project.conf".into());
        }
        match self.uri.as_deref() {
            Some(uri) if uri.ends_with(".bst") => {
                hints.push(format!(
                    "to select an element, use --element={}",
                    shell_word(uri)
                ));
            }
            Some(uri) if !uri.contains([':', '*']) => {
                hints.push(format!(
                    "to select a part of a URI, add a *: {}",
                    shell_word(&format!("*{uri}"))
                ));
            }
            _ => {}
        }
        if self
            .element
            .as_ref()
            .is_some_and(|name| name.starts_with("elements/"))
        {
            hints.push("--element is relative to the project's element-path".into());
        }
        hints
    }
}

impl Tally<'_> {
    pub(crate) async fn list(&self, admin: &mut Client) -> anyhow::Result<Streaming<RefRow>> {
        let rows = admin.list_refs(self.filter.clone()).await;
        let rows = rows.map_err(|status| self.selection.explain_read(status))?;
        Ok(rows.into_inner())
    }

    /// Reads and counts the next selected ref.
    pub(crate) async fn next(
        &mut self,
        rows: &mut Streaming<RefRow>,
    ) -> anyhow::Result<Option<RefRow>> {
        Ok(rows.message().await?.inspect(|row| self.count_row(row)))
    }

    pub(super) fn count_row(&mut self, row: &RefRow) {
        let keys = ArtifactName::parse(&row.uri).map(|name| self.keys.matching(name));
        self.instances.add(&row.instance, &keys.unwrap_or_default());
        self.count(&row.uri);
    }

    pub(super) fn count(&mut self, uri: &str) {
        self.selected += 1;
        if let Some(name) = ArtifactName::parse(uri) {
            for entry in self.keys.matching(name) {
                self.unmatched_keys.remove(entry);
            }
        }
    }

    /// Reports a counted ref for which the command has failed.
    pub(crate) fn fail(&mut self, uri: &str, reason: &str) {
        self.failed += 1;
        note(&format!("{} {reason}", printable(uri)));
    }

    pub(super) fn succeeded(&self) -> u64 {
        self.selected - self.failed
    }

    /// Reports what was not found. Fails if a ref has failed, or if `empty` does not allow the
    /// result.
    pub(crate) fn finish(self, empty: OnEmpty) -> anyhow::Result<()> {
        // A plain listing of everything is expected to span instances.
        if self.selection.require_condition().is_ok() {
            self.instances
                .warnings()
                .iter()
                .for_each(|warning| warn_once(warning));
        }
        for key in &self.unmatched_keys {
            note(&key_list::not_found(key));
        }
        if self.selected == 0 {
            for hint in self.selection.hints() {
                note(&format!("hint: {}", printable(&hint)));
            }
            if empty == OnEmpty::Error {
                bail!("no ref matches; if that is expected, add --allow-empty");
            }
        }
        let has_unmatched_keys = !self.unmatched_keys.is_empty() && empty != OnEmpty::Expected;
        ensure!(self.failed == 0 && !has_unmatched_keys, Exit::FAILURE);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn selection(word: &str) -> Selection {
        let command = Selection::augment_args(Command::new("rm"));
        let matches = command.try_get_matches_from(["rm", word]).unwrap();
        Selection::from_arg_matches(&matches).unwrap()
    }

    #[tokio::test]
    async fn an_empty_name_does_not_select_every_ref() {
        for empty in [
            "",
            "--by=",
            "--pin=",
            "--project=",
            "--element=",
            "--element=.bst",
            "--element=sdk.bst:",
        ] {
            assert!(selection(empty).begin(false).await.is_err(), "{empty:?}");
        }
        for valid in ["*", "--element=sdk.bst:gcc.bst", "--instance="] {
            assert!(selection(valid).begin(false).await.is_ok(), "{valid:?}");
        }
    }

    #[test]
    fn common_mistakes_get_a_hint() {
        for (word, expected) in [
            ("--by=ci", "--by token:ci"),
            ("--instance=*", "no pattern"),
            ("--instance=/team", "as clients send it"),
            ("--project=os/app", "project.conf"),
            ("base.bst", "--element=base.bst"),
            ("3710ab12", "'*3710ab12'"),
            ("--element=elements/base.bst", "element-path"),
            ("--by=token:ci", ""),
            ("--by=anonymous", ""),
            ("urn:a", ""),
        ] {
            let hints = selection(word).hints().concat();
            assert!(hints.contains(expected), "{word}: {hints}");
            assert_eq!(hints.is_empty(), expected.is_empty(), "{word}: {hints}");
        }
    }
}
