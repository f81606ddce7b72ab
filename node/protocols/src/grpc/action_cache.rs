//! Action cache service (`build.bazel.remote.execution.v2.ActionCache`).
//!
//! Results pass through as bytes: see [`result_bytes`](weir_cache).

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use bytes::{Buf, BufMut, Bytes};
use http::{HeaderMap, Request, Response};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, skip_field},
};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;
use weir_cache::action_results::{ActionResults, Inline, tool_name};
use weir_listener::listen::{
    caller::Connection,
    metadata::{self, Metadata},
};
use weir_proto::{
    codec::ReservingCodec,
    reapi::{Digest, GetActionResultRequest, action_cache_server::SERVICE_NAME},
};
use weir_reapi::digest;

use super::{
    admission::with_permit,
    arguments::digest_function,
    method::{self, ResponseFuture},
};

/// Maximum size of a GetActionResult request.
pub(crate) const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Bytes allowed in an UpdateActionResult request for the fields other than the result.
const UPDATE_OVERHEAD_BYTES: u64 = 4 << 10;

/// Returns the maximum size of an UpdateActionResult request, given the maximum size of a result.
pub(super) fn max_update_bytes(max_result_bytes: u64) -> usize {
    usize::try_from(max_result_bytes + UPDATE_OVERHEAD_BYTES).unwrap_or(usize::MAX)
}

/// Maximum number of output files that a client may request to have inlined in a response.
const MAX_INLINE_FILES: usize = 1_000;

/// The action cache service. It is cloned for each call.
#[derive(Clone)]
pub(crate) struct ActionCacheService(pub(crate) ActionResults);

/// An UpdateActionResultRequest whose result is not decoded.
#[derive(Clone, PartialEq, Message)]
struct Update {
    #[prost(string, tag = "1")]
    instance_name: String,
    #[prost(message, optional, tag = "2")]
    action_digest: Option<Digest>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    action_result: Option<Bytes>,
    #[prost(int32, tag = "5")]
    digest_function: i32,
}

impl prost::Name for Update {
    const NAME: &'static str = "Update";
    const PACKAGE: &'static str = module_path!();
}

/// An ActionResult that is already encoded.
#[derive(Clone, PartialEq, Default, Debug)]
struct Encoded(Bytes);

impl Message for Encoded {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        // This type is only encoded, never decoded.
        skip_field(wire_type, tag, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

async fn get(
    results: ActionResults,
    connection: Connection,
    message: GetActionResultRequest,
) -> Result<tonic::Response<Encoded>, Status> {
    let caller = connection.caller(message.instance_name)?;
    let caller = caller.hashing_by(digest_function(message.digest_function)?);
    let action = digest::required(message.action_digest.as_ref(), "action_digest")?;
    if message.inline_output_files.len() > MAX_INLINE_FILES {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_INLINE_FILES} inline_output_files"
        )));
    }
    let inline = Inline {
        stdout: message.inline_stdout,
        stderr: message.inline_stderr,
        files: message.inline_output_files,
    };
    let found = results.get(&caller, action.into(), Some(action.size), &inline);
    match found.await? {
        Ok((result, permit)) => Ok(with_permit(Encoded(result), permit)),
        Err(miss) => Err(miss.into_status(format!("no result of action {action}"))),
    }
}

async fn update(
    results: ActionResults,
    connection: Connection,
    message: Update,
    tool: String,
) -> Result<tonic::Response<Encoded>, Status> {
    let caller = connection.caller(message.instance_name)?;
    let caller = caller.hashing_by(digest_function(message.digest_function)?);
    let action = digest::required(message.action_digest.as_ref(), "action_digest")?;
    let Some(result) = message.action_result else {
        return Err(Status::invalid_argument("action_result is not set"));
    };
    let stored = results.update(&caller, action.into(), result, tool);
    Ok(match stored.await? {
        (result, Some(permit)) => with_permit(Encoded(result), permit),
        (result, None) => tonic::Response::new(Encoded(result)),
    })
}

/// Returns the name and version of the client's tool, or an empty string if the request metadata
/// has none.
fn tool_of(headers: &HeaderMap) -> String {
    let message = metadata::message(metadata::header(headers));
    tool_name(&Metadata::of(&message).tool())
}

impl NamedService for ActionCacheService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for ActionCacheService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let results = self.0.clone();
        match method::method_name(&request) {
            "GetActionResult" => {
                let codec = ReservingCodec::<Encoded, GetActionResultRequest>::default();
                method::unary(
                    codec,
                    MAX_MESSAGE_BYTES,
                    request,
                    move |connection, message| get(results, connection, message),
                )
            }
            "UpdateActionResult" => {
                let tool = tool_of(request.headers());
                let codec = ReservingCodec::<Encoded, Update>::default();
                method::unary(
                    codec,
                    max_update_bytes(results.max_bytes()),
                    request,
                    move |connection, message| update(results, connection, message, tool),
                )
            }
            _ => method::unknown(&request),
        }
    }
}
