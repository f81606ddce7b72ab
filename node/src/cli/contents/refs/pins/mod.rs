//! `weir ref pin`, `unpin` and `pins`.

mod list;

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use clap::Args;
use futures::TryStreamExt;
use weir_core::{
    clock::{seconds_until, unix_now},
    types::units::display::{duration_text, time_text},
};
use weir_metadata::refs::rows::pins_of_row;
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::{AddPinRequest, NamedPin, RemovePinsRequest, pins_client::PinsClient};
use weir_replication::retention::document::{is_forever, minutes_warning};

pub(super) use self::list::list;
use super::{
    output::{Lines, pin_text},
    selection::{OnEmpty, Selection},
};
use crate::cli::shared::{
    admin_client,
    confirmation::Confirmation,
    ref_rows::{pin_document, row_document},
    terminal::{ProgressLine, note, say_json, warn_once},
    times,
};

/// Maximum number of distinct pins that a summary lists.
const MAX_LISTED_PINS: usize = 10;

/// The elements of a longer key list are not sent, because the request could exceed 4 MiB.
const MAX_KEYS_WITH_ELEMENTS: usize = 10_000;

/// Pin refs: their blobs are never evicted, and pushes do not replace them
///
/// A ref can have several pins, and is kept while any of them is active. Give each
/// release a name, since releases share artifacts. Pinning again extends a pin, and
/// shortens it only with --force.
///
/// Reports keys without an artifact, failed builds, and artifacts with a missing blob.
/// The exit code is then 1, and the other refs are still pinned. A weak key is pinned
/// only if --keys or the URI names it, and an instance with a fallback only if --instance does.
///
/// With --keys, missing artifacts are first copied from the upstreams of the cluster.
///
/// --node may be the client address. There, pinning needs the permission to push, and a pin
/// belongs to the identity that set it.
///
/// Examples:
///   bst show --deps all --format '%{full-key}' app.bst | weir ref pin --keys - --name 4.2
///   weir ref pin --keys rc1.keys --name 4.3-rc1 --until 30d \
///     --node grpcs://cache.example:8980 --token-file token
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Add {
    #[command(flatten)]
    selection: Selection,
    /// Name of the pin, such as the version of a release
    #[arg(long)]
    name: Option<String>,
    /// When the pin expires: a date, a time, or 90d for 90 days from now. Default: never
    #[arg(long, value_name = "TIME", value_parser = End::parse)]
    until: Option<End>,
    /// Free-text reason for the pin
    #[arg(long, default_value = "", hide_default_value = true)]
    note: String,
    /// Replace the pin of this name even if it lasts longer
    #[arg(long)]
    force: bool,
    /// Pin artifacts of failed builds too
    #[arg(long)]
    allow_failed: bool,
    /// Succeed if no ref matches
    #[arg(long)]
    allow_empty: bool,
}

/// Remove pins. A ref is kept while it has another pin, or a retention rule matches it
///
/// Without --name, removes the unnamed pin from the selected refs. Through the client
/// address, removes only the caller's own pins.
///
/// Examples:
///   weir ref unpin --name 4.3-rc1
///   weir ref unpin --name '*' --owner token:leaked
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Unpin {
    #[command(flatten)]
    selection: Selection,
    /// Name of the pin; one * is a wildcard, so '*' is every pin
    #[arg(long)]
    name: Option<String>,
    /// Only pins set by this identity; one * is a wildcard
    #[arg(long, value_name = "IDENTITY")]
    owner: Option<String>,
    /// Succeed if there is no such pin or ref
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The value of `--until`.
#[derive(Clone)]
struct End {
    /// The expiry in Unix seconds, or `None` for no expiry.
    at: Option<u64>,
    typed: String,
}

impl End {
    fn parse(text: &str) -> Result<Self, String> {
        let at = if is_forever(text) || text == "never" {
            None
        } else {
            Some(times::end(text)?)
        };
        let typed = text.to_owned();
        Ok(Self { at, typed })
    }

    /// Returns the expiry as nodes expect it, with 0 for never. Fails if it is not after `now`, in
    /// Unix seconds.
    fn resolve(&self, now: u64) -> anyhow::Result<u64> {
        match self.at {
            Some(at) if at <= now => bail!(
                "--until {} is {}, which is in the past (a date alone means 00:00 UTC); to end a \
                 pin, use `weir ref unpin`",
                self.typed,
                time_text(at)
            ),
            at => Ok(at.unwrap_or(0)),
        }
    }
}

/// Number of refs for each pin, keyed by the pin's description.
#[derive(Default)]
struct PinCounts(BTreeMap<String, u64>);

impl PinCounts {
    fn add<'a>(&mut self, pins: impl IntoIterator<Item = &'a NamedPin>) {
        for pin in pins {
            *self.0.entry(pin_text(pin)).or_default() += 1;
        }
    }

    fn print(&self, [singular, plural]: [&str; 2]) {
        for (pin, count) in self.0.iter().take(MAX_LISTED_PINS) {
            let refs = count_phrase(count, singular, plural);
            note(&format!("{refs} pinned {pin}"));
        }
        if self.0.len() > MAX_LISTED_PINS {
            note("and more pins, which `weir ref pins` lists");
        }
    }
}

impl Add {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let selection = &self.selection;
        selection.require_condition()?;
        // An unset variable in a script must not turn a release's pin into the shared unnamed pin.
        ensure!(self.name.as_deref() != Some(""), "--name is empty");
        let mut until = 0;
        if let Some(end) = &self.until {
            until = end.resolve(unix_now())?;
            if let Some(warning) = minutes_warning(&end.typed) {
                warn_once(&warning);
            }
        }
        let mut tally = selection.begin(selection.output.json).await?;
        tally.filter.brief = !selection.output.json;
        let request = AddPinRequest {
            filter: Some(tally.filter.clone()),
            name: self.name.clone().unwrap_or_default(),
            until,
            note: self.note.clone(),
            force: self.force,
            allow_failed: self.allow_failed,
            copy_missing: true,
            elements: tally
                .elements
                .iter()
                .filter(|_| tally.filter.keys.len() <= MAX_KEYS_WITH_ELEMENTS)
                .cloned()
                .collect(),
        };
        let mut client = PinsClient::new(selection.node.connect().await?)
            .max_decoding_message_size(admin_client::MAX_MESSAGE_BYTES);
        let mut outcomes = client.add_pin(request.clone()).await?.into_inner();
        let mut lines = Lines::new(selection, false);
        let mut replaced = PinCounts::default();
        let mut longer = PinCounts::default();
        let mut progress = ProgressLine::default();
        let mut copied = 0;
        let keys = tally.filter.keys.len() as u64;
        let mut pinning = ProgressLine::default();
        while let Some(outcome) = outcomes.try_next().await? {
            if let Some(copying) = outcome.copying {
                copied = copying.copied;
                let artifacts = count_phrase(keys, "artifact is", "artifacts are");
                let text = format!("{} of {artifacts} in the cluster", copying.present);
                progress.show_part(&text, copying.present, keys);
                if !copying.warning.is_empty() {
                    progress.end();
                    warn_once(&copying.warning);
                }
                continue;
            }
            progress.end();
            pinning.clear();
            let row = outcome.row.unwrap_or_default();
            tally.count_row(&row);
            replaced.add(&outcome.removed);
            longer.add(&outcome.longer);
            match &*outcome.failure {
                "" => lines.print(&row),
                reason => tally.fail(&row.uri, &format!("is not pinned: {reason}")),
            }
            let text = format!("checked {}", count_text(tally.selected, "ref"));
            pinning.show_part(&text, tally.selected, keys);
        }
        progress.end();
        pinning.clear();
        if copied > 0 {
            note(&format!(
                "{} copied from an upstream",
                count_phrase(copied, "artifact was", "artifacts were")
            ));
        }
        let pin = pin_text(&NamedPin {
            name: request.name,
            until,
            ..NamedPin::default()
        });
        let left = match until {
            0 => String::new(),
            end => format!(" (in {})", duration_text(seconds_until(end))),
        };
        let pinned = tally.succeeded().saturating_sub(longer.0.values().sum());
        note(&format!(
            "{} pinned {pin}{left}",
            count_phrase(pinned, "ref is", "refs are")
        ));
        replaced.print(["ref was previously", "refs were previously"]);
        longer.print(["ref stays", "refs stay"]);
        if !longer.0.is_empty() {
            note("To shorten a pin, add --force.");
        }
        if self.name.is_none() && !(replaced.0.is_empty() && longer.0.is_empty()) {
            note("A ref has only one pin without a name: give each release its own with --name.");
        }
        tally.finish(OnEmpty::of_keeping(self.allow_empty))
    }
}

impl Unpin {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let selection = &self.selection;
        let name = self.name.clone().unwrap_or_default();
        ensure!(self.owner.as_deref() != Some(""), "--owner is empty");
        ensure!(
            self.name.is_some() || (selection.pin.is_none() && self.owner.is_none()),
            "specify which pins to remove: --name NAME, --name '*' for all, or --name '' for \
             those without a name"
        );
        if name.is_empty() {
            selection.require_condition()?;
        }
        if name.contains('*') && !selection.names_refs() && !self.confirmation.dry_run {
            let risk = format!(
                "this change needs confirmation: every pin that matches {name:?} is removed"
            );
            self.confirmation.ask(&risk)?;
        }
        let mut tally = selection.begin(selection.output.json).await?;
        tally.filter.brief = !selection.output.json;
        let mut filter = tally.filter.clone();
        // With `--keys` the pin is not part of the filter, to distinguish a ref without the pin
        // from a key without a ref.
        if filter.pin.is_empty() && filter.keys.is_empty() {
            filter.pin.clone_from(&name);
        }
        let request = RemovePinsRequest {
            filter: Some(filter),
            name: name.clone(),
            owner: self.owner.clone().unwrap_or_default(),
        };
        let mut client = PinsClient::new(selection.node.connect().await?)
            .max_decoding_message_size(admin_client::MAX_MESSAGE_BYTES);
        let response = if self.confirmation.dry_run {
            client.preview_remove_pins(request).await
        } else {
            client.remove_pins(request).await
        };
        let mut outcomes = response?.into_inner();
        let mut lines = Lines::new(selection, false);
        let mut removed = PinCounts::default();
        let mut left = PinCounts::default();
        let mut unpinned = 0;
        while let Some(outcome) = outcomes.try_next().await? {
            let row = outcome.row.unwrap_or_default();
            tally.count_row(&row);
            if outcome.removed.is_empty() && !name.is_empty() {
                continue;
            }
            let mut pins = pins_of_row(&row);
            pins.retain(|pin| pin.until == 0 || seconds_until(pin.until) > 0);
            unpinned += u64::from(pins.is_empty() && !outcome.removed.is_empty());
            left.add(&pins);
            removed.add(&outcome.removed);
            if selection.output.json {
                let mut document = row_document(&row);
                // For this command, the field `pin` has always been the removed pin.
                document["pin"] = outcome.removed.first().map(pin_document).into();
                document["removed_pins"] = outcome.removed.iter().map(pin_document).collect();
                say_json(&document);
            } else {
                lines.print(&row);
            }
        }
        let [before, still, after] = if self.confirmation.dry_run {
            [
                ["ref is", "refs are"],
                ["ref would still be", "refs would still be"],
                ["ref would not be", "refs would not be"],
            ]
        } else {
            [
                ["ref was", "refs were"],
                ["ref is still", "refs are still"],
                ["ref is not", "refs are not"],
            ]
        };
        removed.print(before);
        left.print(still);
        if removed.0.is_empty() && !self.allow_empty {
            ensure!(
                name.is_empty(),
                "there is no pin {name:?} that you may remove; `weir ref pins` lists them. If \
                 that is expected, add --allow-empty"
            );
            ensure!(
                left.0.is_empty(),
                "no pin was removed; select one with --name, or add --allow-empty"
            );
        }
        if unpinned > 0 || left.0.is_empty() {
            let [singular, plural] = after;
            let refs = count_phrase(unpinned, singular, plural);
            note(&format!("{refs} pinned any more"));
        }
        tally.finish(OnEmpty::of_removal(self.allow_empty))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_is_not_in_the_future_is_an_error() {
        // 2026-11-02T08:00:00Z
        let now = 1_793_606_400;
        for (typed, expected) in [
            ("2026-11-03", Some(now + 16 * 3_600)),
            ("2026-11-02 08:01", Some(now + 60)),
            ("forever", Some(0)),
            ("never", Some(0)),
            ("2026-11-02 08:00", None),
            ("2026-11-02", None),
            ("2021-01-01", None),
            // To a node, 0 means never.
            ("1970-01-01", None),
        ] {
            let resolved = End::parse(typed).unwrap().resolve(now);
            assert_eq!(resolved.ok(), expected, "{typed}");
        }
    }
}
