//! Passes each request to the part that can speed it up, and otherwise forwards it.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;
use http::{Request, Response, StatusCode, header::CONTENT_TYPE, request::Parts};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tonic::{Code, Status, body::Body};
use weir_listener::telemetry::requests::is_grpc;

use crate::{
    Proxy,
    admission::{self, Rejection},
    budget::Permit,
    payload::Payload,
};

const CAS: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage";
const BYTE_STREAM: &str = "/google.bytestream.ByteStream";
const FETCH: &str = "/build.bazel.remote.asset.v1.Fetch";

/// A request that has been admitted.
pub(crate) struct Call {
    pub(crate) head: Parts,
    pub(crate) payload: Payload,
    /// The memory for the blob of an upload, whether or not the call is forwarded.
    pub(crate) memory: Option<Permit>,
}

/// The response to a call, or `None` if the call should be forwarded.
pub(crate) type Handled = Option<Response<Body>>;

impl Call {
    /// Returns the first message, or `None` if only the server can say what is wrong with it.
    pub(crate) async fn message<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let bytes = self.payload.first_message().await?;
        Ok(bytes.and_then(|bytes| M::decode(bytes).ok()))
    }
}

impl Proxy {
    pub(crate) async fn respond(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let is_grpc = is_grpc(&head.headers);
        let status = match admission::check(&head) {
            Err(rejection @ Rejection::FromBrowser) => Status::permission_denied(rejection.text()),
            Err(rejection @ Rejection::NotForBuilds) => Status::unimplemented(rejection.text()),
            Ok(()) => {
                let payload = self.counted(body).into();
                match self
                    .serve(
                        Call {
                            head,
                            payload,
                            memory: None,
                        },
                        is_grpc,
                    )
                    .await
                {
                    Ok(response) => return response.map(|body| self.counted(body)),
                    Err(status) => status,
                }
            }
        };
        if is_grpc {
            status.into_http()
        } else {
            text_response(&status)
        }
    }

    async fn serve(&self, mut call: Call, is_grpc: bool) -> Result<Response<Body>, Status> {
        let _memory = call.payload.reserve(is_grpc, &self.requests).await?;
        let uri = call.head.uri.clone();
        let route = uri.path().rsplit_once('/').unwrap_or_default();
        let handled = match route {
            (CAS, "BatchReadBlobs") => match call.message().await? {
                Some(request) => self.read_batch(request).await,
                None => None,
            },
            (BYTE_STREAM, "Read") => match call.message().await? {
                Some(request) => self.read_stream(request).await,
                None => None,
            },
            (CAS, "BatchUpdateBlobs") => {
                self.compress_batch(&mut call).await?;
                None
            }
            (BYTE_STREAM, "Write") => self.write_stream(&mut call).await?,
            (FETCH, "FetchBlob") => return self.fetch_blob(call).await,
            _ => None,
        };
        match handled {
            Some(response) => Ok(response),
            None => self.link.send(&call.head, call.payload).await,
        }
    }

    /// Adds the bytes of a body to the clients' traffic as they pass.
    fn counted(&self, body: Body) -> Body {
        let bytes = Arc::clone(&self.client_bytes);
        Body::new(body.inspect_frame(move |frame| {
            bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, Relaxed);
        }))
    }
}

fn text_response(status: &Status) -> Response<Body> {
    let code = match status.code() {
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unimplemented => StatusCode::NOT_FOUND,
        _ => StatusCode::BAD_GATEWAY,
    };
    let text = Full::new(Bytes::from(format!("{}\n", status.message())));
    let response = Response::builder().status(code);
    let response = response.header(CONTENT_TYPE, "text/plain; charset=utf-8");
    response.body(Body::new(text)).expect("the header is valid")
}
