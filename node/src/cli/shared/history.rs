//! Connects to the History service, and formats its entries.

use serde_json::{Value, json};
use weir_core::types::units::display::time_text;
use weir_proto::cluster::{NamedPin, RefName, history_client::HistoryClient};

use super::{connection::Connection, terminal::note};
use crate::cli::NodeArgs;

/// Maximum size of a response in bytes. One ref of a revert can have thousands of pins.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

pub(crate) async fn connect(node: &NodeArgs) -> anyhow::Result<HistoryClient<Connection>> {
    Ok(HistoryClient::new(node.connect().await?).max_decoding_message_size(MAX_RESPONSE_BYTES))
}

pub(crate) fn warn_if_incomplete(since: u64, complete_since: u64, consequence: &str) {
    if since < complete_since {
        let start = time_text(complete_since);
        note(&format!(
            "warning: the history only reaches back to {start}, so {consequence}"
        ));
    }
}

pub(crate) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

pub(crate) fn short_digest(digest: &str) -> &str {
    digest.get(..12).unwrap_or(digest)
}

pub(crate) fn name_text(name: &RefName) -> String {
    match &*name.instance {
        "" => name.uri.clone(),
        instance => format!("{} in {instance}", name.uri),
    }
}

pub(crate) fn pin_text(pin: &NamedPin) -> String {
    let mut text = match &*pin.name {
        "" => "unnamed pin".to_owned(),
        name => format!("pin {name:?}"),
    };
    text.extend(non_empty(&pin.owner).map(|owner| format!(" of {owner}")));
    text.extend((pin.until > 0).then(|| format!(" until {}", time_text(pin.until))));
    text.extend(non_empty(&pin.note).map(|note| format!(", note {note:?}")));
    text
}

pub(crate) fn pin_document(pin: &NamedPin) -> Value {
    json!({
        "name": pin.name,
        "owner": pin.owner,
        "until": (pin.until > 0).then(|| time_text(pin.until)),
        "note": pin.note,
    })
}
