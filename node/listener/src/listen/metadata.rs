//! The request metadata that a Remote Execution API client sends in the headers of each call.

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message;
use weir_proto::{
    fields::{Field, fields},
    reapi::ToolDetails,
};

/// The names of the metadata header. Pants uses the second, older name.
static HEADERS: [HeaderName; 2] = [
    HeaderName::from_static("build.bazel.remote.execution.v2.requestmetadata-bin"),
    HeaderName::from_static("google.devtools.remoteexecution.v1test.requestmetadata-bin"),
];

/// Selected fields of a RequestMetadata message, borrowed from its bytes. The generated type would
/// allocate a string for each of its eight fields on every call of a build.
#[derive(Default)]
pub struct Metadata<'a> {
    tool_details: &'a [u8],
    pub(crate) invocation: &'a str,
    pub(crate) mnemonic: &'a str,
    pub(crate) target: &'a str,
}

pub fn header(headers: &HeaderMap) -> Option<&HeaderValue> {
    HEADERS.iter().find_map(|name| headers.get(name))
}

/// Decodes the Base64 metadata header. Returns an empty message if the header is absent or
/// malformed.
pub fn message(header: Option<&HeaderValue>) -> Vec<u8> {
    let mut text = header.map_or(&[][..], HeaderValue::as_bytes);
    while let [unpadded @ .., b'='] = text {
        text = unpadded;
    }
    STANDARD_NO_PAD.decode(text).unwrap_or_default()
}

impl<'a> Metadata<'a> {
    /// Parses a RequestMetadata message. A malformed message yields empty fields.
    pub fn of(message: &'a [u8]) -> Self {
        Self::decode(message).unwrap_or_default()
    }

    /// Returns the name and version of the client's program, or an empty string if it does not send
    /// them.
    pub fn tool(&self) -> String {
        let tool = ToolDetails::decode(self.tool_details).unwrap_or_default();
        let tool = format!("{} {}", tool.tool_name, tool.tool_version);
        tool.trim().to_owned()
    }

    fn decode(message: &'a [u8]) -> Option<Self> {
        let mut this = Self::default();
        for field in fields(message) {
            let Field {
                number, content, ..
            } = field.ok()?;
            let Some(field) = content else { continue };
            match number {
                1 => this.tool_details = field,
                3 => this.invocation = str::from_utf8(field).ok()?,
                5 => this.mnemonic = str::from_utf8(field).ok()?,
                6 => this.target = str::from_utf8(field).ok()?,
                _ => {}
            }
        }
        Some(this)
    }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use weir_proto::reapi::RequestMetadata;

    use super::*;

    #[test]
    fn fields_are_read_with_and_without_padding_and_a_cut_message_says_nothing() {
        let encoded = RequestMetadata {
            tool_details: Some(ToolDetails {
                tool_name: "bazel".into(),
                tool_version: "9".into(),
            }),
            action_id: "action".into(),
            tool_invocation_id: "1234".into(),
            action_mnemonic: "Javac".into(),
            target_id: "//a:b".into(),
            ..RequestMetadata::default()
        }
        .encode_to_vec();
        for text in [STANDARD.encode(&encoded), STANDARD_NO_PAD.encode(&encoded)] {
            let message = message(Some(&text.parse().unwrap()));
            let it = Metadata::of(&message);
            let fields = [&it.tool(), it.invocation, it.mnemonic, it.target];
            assert_eq!(fields, ["bazel 9", "1234", "Javac", "//a:b"]);
        }
        assert_eq!(Metadata::of(&encoded[..encoded.len() - 1]).invocation, "");
    }
}
