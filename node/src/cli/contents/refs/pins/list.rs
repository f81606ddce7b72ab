//! `weir ref pins`: the pins by name.

use futures::TryStreamExt;
use weir_core::types::units::display::bytes_text;
use weir_monitor::status::table;
use weir_proto::cluster::pins_client::PinsClient;

use crate::cli::{
    contents::refs::{output::end_text, selection::Selection},
    say,
    shared::{
        ref_rows::{or_dash, pin_document},
        terminal::{note, say_json, warn_once},
    },
};

const SIZE_NOTE: &str = "SIZE estimates what an export writes: each distinct file, uncompressed. The web pages may show less, \
                         because they count the chunks that large files share once.";

pub(in crate::cli::contents::refs) async fn list(selection: &Selection) -> anyhow::Result<()> {
    let filter = selection.begin(false).await?.filter;
    let mut client = PinsClient::new(selection.node.connect().await?);
    let listed = client
        .list_pins(filter)
        .await
        .map_err(|status| selection.explain_read(status))?;
    let summaries: Vec<_> = listed.into_inner().try_collect().await?;
    let mut rows = Vec::new();
    let mut unread = false;
    for summary in summaries {
        let pin = summary.pin.unwrap_or_default();
        unread |= summary.unread_refs > 0;
        if selection.output.json {
            let mut document = pin_document(&pin);
            document["refs"] = summary.refs.into();
            document["bytes"] = summary.bytes.into();
            document["unread_refs"] = summary.unread_refs.into();
            say_json(&document);
        }
        rows.push([
            or_dash(&pin.name),
            summary.refs.to_string(),
            bytes_text(summary.bytes),
            end_text(pin.until),
            or_dash(&pin.owner),
            or_dash(&pin.note),
        ]);
    }
    if rows.is_empty() {
        note("no pins");
    } else if !selection.output.json {
        let head = ["NAME", "REFS", "SIZE", "UNTIL", "OWNER", "NOTE"].map(str::to_owned);
        say(table(head, rows).trim_end());
        note(SIZE_NOTE);
    }
    if unread {
        warn_once("some sizes are too small: not all lists of blobs could be read");
    }
    Ok(())
}
