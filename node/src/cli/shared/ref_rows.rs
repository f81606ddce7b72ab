//! Formats a ref as a line of text or as a JSON document.

use serde_json::{Value, json};
use weir_core::types::{printable::printable, units::display::time_text};
use weir_metadata::refs::{RefFlags, rows::pins_of_row};
use weir_proto::cluster::{NamedPin, RefRow};

pub(crate) fn line(row: &RefRow) -> String {
    padded_line(row, (0, 0))
}

pub(crate) fn padded_line(row: &RefRow, widths: (usize, usize)) -> String {
    let at = time_text(row.pushed_at);
    let instance = or_dash(&row.instance);
    columns([&at, &row.pushed_by, &instance, &row.uri], widths)
}

pub(crate) fn columns(cells: [&str; 4], (by_width, instance_width): (usize, usize)) -> String {
    let [at, by, instance, uri] = cells.map(printable);
    format!("{at:<20}  {by:<by_width$}  {instance:<instance_width$}  {uri}")
}

pub(crate) fn has_flag(row: &RefRow, flag: RefFlags) -> bool {
    RefFlags::from_bits_truncate(row.flags).contains(flag)
}

pub(crate) fn or_dash(text: &str) -> String {
    match text {
        "" => "-".into(),
        text => printable(text).into_owned(),
    }
}

pub(crate) fn pin_document(pin: &NamedPin) -> Value {
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    json!({
        "name": text(&pin.name),
        "owner": text(&pin.owner),
        "until": (pin.until > 0).then(|| time_text(pin.until)),
        "note": pin.note,
    })
}

pub(crate) fn document(row: &RefRow) -> String {
    row_document(row).to_string()
}

pub(crate) fn row_document(row: &RefRow) -> Value {
    let pin = row.pin.as_ref().map(|pin| {
        let until = (pin.until > 0).then(|| time_text(pin.until));
        json!({ "until": until, "note": pin.note })
    });
    json!({
        "kind": row.kind,
        "instance": row.instance,
        "uri": row.uri,
        "qualifiers": row.qualifiers,
        "digest": row.digest,
        "pushed_at": time_text(row.pushed_at),
        "pushed_by": row.pushed_by,
        "pusher_details": row.pusher_details,
        "source_parts": Some(&row.source_parts).filter(|parts| !parts.is_empty()),
        "pin": pin,
        "pins": pins_of_row(row).iter().map(pin_document).collect::<Vec<_>>(),
        "without": row.without,
        "kept_by": row.kept_by,
        "archived": row.archive > 0,
        "failed": has_flag(row, RefFlags::FAILED),
        "weak": has_flag(row, RefFlags::WEAK),
        "over_limit": has_flag(row, RefFlags::OVER_LIMIT),
    })
}
