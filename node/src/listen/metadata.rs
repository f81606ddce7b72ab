//! What a client of the Remote Execution API says about itself in the headers of each call.

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message;
use weir_proto::reapi::RequestMetadata;

/// Pants uses the older name.
const HEADERS: [HeaderName; 2] = [
    HeaderName::from_static("build.bazel.remote.execution.v2.requestmetadata-bin"),
    HeaderName::from_static("google.devtools.remoteexecution.v1test.requestmetadata-bin"),
];

pub(crate) fn header(headers: &HeaderMap) -> Option<&HeaderValue> {
    HEADERS.iter().find_map(|name| headers.get(name))
}

/// Decodes that header. A malformed one says nothing.
pub(crate) fn decode(header: &HeaderValue) -> RequestMetadata {
    let text = header.to_str().unwrap_or_default().trim_end_matches('=');
    let bytes = STANDARD_NO_PAD.decode(text).unwrap_or_default();
    RequestMetadata::decode(&*bytes).unwrap_or_default()
}

/// Name and version of the client's program; empty if it does not tell.
pub(crate) fn tool(metadata: &RequestMetadata) -> String {
    let tool = metadata.tool_details.as_ref();
    tool.map_or_else(String::new, |it| {
        format!("{} {}", it.tool_name, it.tool_version)
    })
}
