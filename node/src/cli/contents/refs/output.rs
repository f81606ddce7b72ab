//! Prints listings and details of refs.

use std::io::IsTerminal;

use serde_json::json;
use weir_core::{
    clock::unix_now,
    types::{printable::printable, units::display::time_text},
};
use weir_metadata::refs::{RefFlags, rows::pins_of_row};
use weir_proto::cluster::{NamedPin, RefRow, RemovedRef};

use super::selection::Selection;
use crate::cli::{
    Output, say,
    shared::{
        identity::with_details,
        ref_rows::{columns, document, has_flag, padded_line},
        terminal::note,
    },
};

/// Widths of the identity and instance columns on a terminal. They are fixed, because rows are
/// printed as they arrive.
const WIDTHS: (usize, usize) = (16, 10);

/// Prints refs, one per line. The header goes to standard error, so that scripts see only refs.
pub(super) struct Lines<'a> {
    selection: &'a Selection,
    with_pins: bool,
    widths: (usize, usize),
    has_header: bool,
}

impl<'a> Lines<'a> {
    pub(super) fn new(selection: &'a Selection, with_pins: bool) -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        Self {
            selection,
            with_pins,
            widths: if is_terminal { WIDTHS } else { (0, 0) },
            has_header: false,
        }
    }

    pub(super) fn print(&mut self, row: &RefRow) {
        if self.selection.output.json {
            return say(document(row));
        }
        if !std::mem::replace(&mut self.has_header, true) {
            let uri = if self.with_pins { "URI  PINS" } else { "URI" };
            note(&columns(["PUSHED", "BY", "INSTANCE", uri], self.widths));
        }
        let mut text = padded_line(row, self.widths);
        if self.with_pins {
            let pins: Vec<_> = self.selection.pins_of(row).iter().map(pin_text).collect();
            text = format!("{text}  {}", pins.join("; "));
        }
        say(text);
    }
}

/// Formats a pin as `as 4.2 by token:ci until 2031-01-01T00:00:00Z: note`, omitting empty parts.
pub(super) fn pin_text(pin: &NamedPin) -> String {
    let part = |before: &str, text: &str, after: &str| match text {
        "" => String::new(),
        text => format!("{before}{}{after}", printable(text)),
    };
    let until = match pin.until {
        0 => end_text(0),
        end => format!("until {}", end_text(end)),
    };
    let name = part("as ", &pin.name, " ");
    let owner = part("by ", &pin.owner, " ");
    format!("{name}{owner}{until}{}", part(": ", &pin.note, ""))
}

pub(super) fn end_text(until: u64) -> String {
    match until {
        0 => "forever".into(),
        end if end <= unix_now() => format!("{} (ended)", time_text(end)),
        end => time_text(end),
    }
}

pub(super) fn details(row: &RefRow) -> String {
    let kept = match &row.kept_by[..] {
        [] => "until its space is needed; least recently used first".to_owned(),
        rules => format!("by {}", rules.join(", ")),
    };
    let pushed = format!(
        "{} by {}",
        time_text(row.pushed_at),
        with_details(&row.pushed_by, &row.pusher_details)
    );
    let mut fields = vec![
        ("instance", row.instance.clone()),
        ("blob", row.digest.clone()),
        ("pushed", pushed),
        ("kept", kept),
    ];
    match &pins_of_row(row)[..] {
        [] => fields.push(("pinned", "no".into())),
        pins => fields.extend(pins.iter().map(|pin| ("pinned", pin_text(pin)))),
    }
    if has_flag(row, RefFlags::FAILED) {
        fields.push(("build", "failed".into()));
    }
    if !row.source_parts.is_empty() {
        fields.push(("sources", row.source_parts.join(", ")));
    }
    if has_flag(row, RefFlags::WEAK) {
        fields.push(("key", "weak".into()));
    }
    if has_flag(row, RefFlags::OVER_LIMIT) {
        fields.push((
            "rules",
            "do not retain it until there is space: it was pushed beyond the limit of build_reserve".into(),
        ));
    }
    if row.archive > 0 {
        fields.push(("archived", "yes".into()));
    }
    if !row.without.is_empty() {
        fields.push(("without", row.without.join(", ")));
    }
    if row.expire_at > 0 {
        fields.push(("expires", time_text(row.expire_at)));
    }
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let fields: Vec<_> = fields
        .map(|(name, value)| format!("\n  {name:<9} {}", printable(value)))
        .collect();
    format!("{}{}", printable(&row.uri), fields.concat())
}

pub(super) fn print_removed(removal: &RemovedRef, output: Output) {
    let at = time_text(removal.at);
    let uri = printable(&removal.uri);
    let why = printable(&removal.why);
    let document = json!({
        "instance": removal.instance,
        "uri": removal.uri,
        "removed_at": at,
        "why": removal.why,
    });
    let instance = match &*removal.instance {
        "" => String::new(),
        name => format!("\n  instance  {}", printable(name)),
    };
    output.report(
        format_args!("{uri}{instance}\n  removed   {at}: {why}"),
        &document,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_or_the_name_of_a_rule_cannot_forge_a_line() {
        let row = RefRow {
            kept_by: vec!["month\n  pinned    forever".into()],
            pins: vec![NamedPin {
                name: "4.2".into(),
                owner: "token:ci".into(),
                until: 1,
                note: "a\x1b[2J\nb".into(),
            }],
            ..RefRow::default()
        };
        let text = details(&row);
        let lines: Vec<_> = text.lines().skip(2).collect();
        let expected = [
            "  kept      by month\\u000a  pinned    forever",
            "  pinned    as 4.2 by token:ci until 1970-01-01T00:00:01Z (ended): a\\u001b[2J\\u000ab",
        ];
        assert_eq!(lines, expected);
    }
}
