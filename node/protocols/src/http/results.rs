//! Action results over HTTP: `/ac/HASH`, as Protobuf or as JSON.

use axum::body::Body;
use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Response, StatusCode,
    header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, VARY},
};
use prost::Message;
use prost_reflect::{DescriptorError, DescriptorPool, DynamicMessage, MessageDescriptor};
use weir_cache::{
    Error,
    action_results::{Inline, check_entries},
};
use weir_core::BlobHash;
use weir_listener::listen::{
    admission::{LIST_WEIGHT, response::ResponsePermit},
    caller::Caller,
};
use weir_proto::reapi::ActionResult;

use super::{
    HttpCache, blobs::READ_ONLY, client_tool, error_status::Rejection, upload_body::UploadBody,
    whole,
};

/// Maximum size of a result that is converted from or to JSON. The conversion takes many times that
/// size in memory.
const MAX_JSON_BYTES: u64 = 4 << 20;

const JSON: &str = "application/json";

impl HttpCache {
    /// Handles GET and HEAD, the equivalent of GetActionResult.
    pub(super) async fn get_result(
        &self,
        caller: &Caller,
        action: BlobHash,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Rejection> {
        let inline = Inline::default();
        let found = self.results.get(caller, action, None, &inline).await?;
        let (result, permit) = found.map_err(|_| {
            let text = format!("no result of action {action}");
            Rejection::new(StatusCode::NOT_FOUND, text)
        })?;
        let (kind, result) = if names_json(headers, &ACCEPT) {
            (JSON, self.json.write(result)?.into())
        } else {
            ("application/x-protobuf", result)
        };
        let mut response = whole(StatusCode::OK, kind, result);
        response
            .extensions_mut()
            .insert(ResponsePermit::from(permit));
        let headers = response.headers_mut();
        headers.insert(VARY, ACCEPT.into());
        // Forbid caching: the result may be replaced, or one of its blobs may be evicted.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    }

    /// Handles PUT, the equivalent of UpdateActionResult.
    pub(super) async fn put_result(
        &self,
        caller: &Caller,
        action: BlobHash,
        headers: &HeaderMap,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        let checked = self.results.check_update(caller, action);
        checked.map_err(|denied| Rejection::from(denied).with_advice(READ_ONLY))?;
        self.check_expectation(caller, headers, body.length().unwrap_or(0))
            .await?;
        let result = if names_json(headers, &CONTENT_TYPE) {
            let too_large = || Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, no_json());
            self.json.read(
                &body
                    .read(MAX_JSON_BYTES, LIST_WEIGHT)
                    .await?
                    .ok_or_else(too_large)?,
            )?
        } else {
            let limit = self.results.max_bytes();
            body.read(limit, LIST_WEIGHT)
                .await?
                .ok_or(Error::ResultTooLarge(limit))?
        };
        check_entries(&result)?;
        ActionResult::decode(result.clone()).map_err(no_result)?;
        let tool = client_tool(headers);
        self.results.update(caller, action, result, tool).await?;
        Ok(whole(StatusCode::OK, "text/plain", ""))
    }
}

fn no_json() -> String {
    format!("an action result in JSON may have at most {MAX_JSON_BYTES} bytes; use Protobuf")
}

fn no_result(error: impl std::fmt::Display) -> Rejection {
    Rejection::new(
        StatusCode::BAD_REQUEST,
        format!(
            "this is not an ActionResult of the Remote Execution API: {error}. Only action \
             results belong here; the files of ccache, sccache, Gradle and others go to /kv/SPACE/"
        ),
    )
}

/// Returns `true` if the header `name` lists the JSON media type.
fn names_json(headers: &HeaderMap, name: &HeaderName) -> bool {
    let values = headers.get_all(name).iter();
    let types = values.filter_map(|value| value.to_str().ok());
    let mut types = types.flat_map(|types| types.split(','));
    types.any(|kind| {
        let kind = kind.split(';').next().unwrap_or_default();
        kind.trim().eq_ignore_ascii_case(JSON)
    })
}

/// The Protobuf JSON mapping of action results.
pub struct JsonMapping(MessageDescriptor);

impl JsonMapping {
    /// Loads the Protobuf descriptor of `ActionResult`.
    pub fn new() -> Result<Self, DescriptorError> {
        let pool = DescriptorPool::decode(weir_proto::DESCRIPTORS)?;
        let name = "build.bazel.remote.execution.v2.ActionResult";
        let found = pool.get_message_by_name(name);
        Ok(Self(
            found.unwrap_or_else(|| unreachable!("{name} is served")),
        ))
    }

    /// Converts an action result from JSON to Protobuf.
    fn read(&self, json: &[u8]) -> Result<Bytes, Rejection> {
        let mut reader = serde_json::Deserializer::from_slice(json);
        let message = DynamicMessage::deserialize(self.0.clone(), &mut reader);
        let message = message.and_then(|message| reader.end().map(|()| message));
        Ok(message.map_err(no_result)?.encode_to_vec().into())
    }

    /// Converts an action result from Protobuf to JSON.
    fn write(&self, result: Bytes) -> Result<Vec<u8>, Rejection> {
        if result.len() as u64 > MAX_JSON_BYTES {
            return Err(Rejection::new(StatusCode::NOT_ACCEPTABLE, no_json()));
        }
        let unrepresentable = |error: String| {
            let text =
                format!("this result cannot be represented in JSON: {error}; request Protobuf");
            Rejection::new(StatusCode::NOT_ACCEPTABLE, text)
        };
        let message = DynamicMessage::decode(self.0.clone(), result);
        let message = message.map_err(|error| unrepresentable(error.to_string()))?;
        serde_json::to_vec(&message).map_err(|error| unrepresentable(error.to_string()))
    }
}
