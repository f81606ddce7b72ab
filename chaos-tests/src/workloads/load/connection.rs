//! Client calls over one HTTP/2 connection: CAS, ByteStream, action cache, Remote Asset and the
//! key-value cache. Each call is metered, and none is retried.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use futures::Stream;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Response, Status,
    body::Body,
    metadata::{AsciiMetadataValue, errors::InvalidMetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tower::ServiceExt;
use weir_node::cli::Authorization;
use weir_proto::{
    UNCONFIRMED_KEY,
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    bytestream::{
        QueryWriteStatusRequest, ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient,
    },
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        GetActionResultRequest, UpdateActionResultRequest, action_cache_client::ActionCacheClient,
        content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
    },
};

use super::{
    call_error::CallError,
    content::Digest,
    meter::{Meter, Rpc},
    scope::Scope,
};
use crate::{checkers::history::Clock, workloads::requests};

/// Maximum payload of a batch. It leaves space for the enclosing message within gRPC's 4 MiB.
pub const BATCH_BYTES: u64 = 3 << 20;

/// Payload of one message of an upload.
pub const MESSAGE_BYTES: usize = 256 << 10;

/// Timeout of an attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval and timeout of keepalive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// A connection to one node.
#[derive(Clone)]
pub struct Connection {
    /// The node's number in histories.
    pub number: u16,
    pub channel: Channel,
    pub clock: Clock,
    pub meter: Meter,
    credentials: Credentials,
    scope: Scope,
}

/// The credentials that are sent with every request: those of the scope, or a client token.
#[derive(Clone, Default)]
struct Credentials {
    scope: Authorization,
    token: Option<AsciiMetadataValue>,
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        self.scope.call(request)
    }
}

/// A channel that sends the credentials.
type Authorized = InterceptedService<Channel, Credentials>;

/// Result of a call.
pub type CallResult<T> = Result<T, CallError>;

/// Returns a channel that connects on first use.
pub fn channel(url: &str, limit: Duration) -> Result<Channel, tonic::transport::Error> {
    Ok(with_timeouts(Endpoint::from_shared(url.to_owned())?, limit).connect_lazy())
}

/// Sets the timeout of calls, the timeout for connecting, and keepalives.
pub(crate) fn with_timeouts(endpoint: Endpoint, limit: Duration) -> Endpoint {
    endpoint
        .timeout(limit)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
}

impl Connection {
    /// Returns a connection to the node at `url`, with its own clock and meter. It connects on
    /// first use, on the runtime from which this function was called.
    pub fn at(
        number: u16,
        url: &str,
        limit: Duration,
    ) -> Result<Connection, tonic::transport::Error> {
        Connection::within(&Scope::default(), number, url, limit)
    }

    /// Like [`at`](Self::at), with the credentials, the instance and the limits of a scope.
    pub fn within(
        scope: &Scope,
        number: u16,
        url: &str,
        limit: Duration,
    ) -> Result<Connection, tonic::transport::Error> {
        let (channel, authorization) = scope.dial(url, limit)?;
        let mut connection = Connection::over(channel);
        connection.number = number;
        connection.credentials.scope = authorization;
        connection.scope = scope.clone();
        Ok(connection)
    }

    /// Returns a connection over a channel that the caller has configured, for example with TLS.
    #[must_use]
    pub fn over(channel: Channel) -> Connection {
        Connection {
            number: 0,
            channel,
            clock: Clock::start(),
            meter: Meter::default(),
            credentials: Credentials::default(),
            scope: Scope::default(),
        }
    }

    /// Sends this client token with all requests for blobs and refs, unless the scope has a token.
    pub fn with_token(mut self, token: &str) -> Result<Connection, InvalidMetadataValue> {
        self.credentials.token = Some(format!("Bearer {token}").parse()?);
        Ok(self)
    }

    /// Uploads one blob of at most 3 MiB with BatchUpdateBlobs, and returns its digest.
    pub async fn upload(&self, data: Bytes) -> CallResult<Digest> {
        let digest = Digest::of(&data);
        let outcomes = self.batch_update(&[(digest, data)]).await?;
        outcomes.into_iter().collect::<CallResult<()>>()?;
        Ok(digest)
    }

    /// Uploads one blob of any size with ByteStream, and returns its digest.
    pub async fn upload_streamed(&self, data: Bytes) -> CallResult<Digest> {
        let digest = Digest::of(&data);
        let upload = upload_name(digest, rand::random());
        self.write(&upload, data, 0).await?;
        Ok(digest)
    }

    /// Points a ref at a blob that depends on no others.
    pub async fn push(&self, uri: &str, blob: Digest) -> CallResult<()> {
        self.push_blob(requests::push(&[uri], blob)).await
    }

    /// Calls FindMissingBlobs, and returns the digests that the node reports as missing.
    pub async fn find_missing(&self, names: &[Digest]) -> CallResult<Vec<Digest>> {
        let request = FindMissingBlobsRequest {
            instance_name: self.scope.instance().into(),
            ..requests::find_missing(names)
        };
        let call = async { self.cas().find_missing_blobs(request).await };
        let missing = self.measured(Rpc::FindMissing, call).await?;
        let missing = missing.missing_blob_digests;
        Ok(missing.iter().filter_map(Digest::from_wire).collect())
    }

    /// Uploads blobs with one BatchUpdateBlobs call. Returns an outcome for each blob, in order.
    pub async fn batch_update(&self, blobs: &[(Digest, Bytes)]) -> CallResult<Vec<CallResult<()>>> {
        for (name, _) in blobs {
            self.scope.admit_blob(*name)?;
        }

        let request = BatchUpdateBlobsRequest {
            instance_name: self.scope.instance().into(),
            ..requests::batch_update(blobs)
        };
        let call = async { self.cas().batch_update_blobs(request).await };
        let replies = self.measured(Rpc::BatchUpdate, call).await?.responses;
        let outcome = |name: &Digest| {
            let wire = name.to_wire();
            let reply = replies
                .iter()
                .find(|reply| reply.digest.as_ref() == Some(&wire));
            match reply.map(|reply| reply.status.as_ref()) {
                // The response omits this blob, so it may or may not have been stored.
                None => Err(CallError::from(&Status::unknown(
                    "the response omits this blob",
                ))),
                Some(Some(status)) if status.code != 0 => {
                    Err(CallError::of_blob(status.code, &status.message))
                }
                Some(_) => Ok(()),
            }
        };
        Ok(blobs.iter().map(|(name, _)| outcome(name)).collect())
    }

    /// Reads blobs with one BatchReadBlobs call. Returns the bytes or an error for each blob, in
    /// order.
    pub async fn batch_read(&self, names: &[Digest]) -> CallResult<Vec<CallResult<Bytes>>> {
        let request = BatchReadBlobsRequest {
            instance_name: self.scope.instance().into(),
            ..requests::batch_read(names)
        };
        let call = async {
            let response = self.cas().batch_read_blobs(request).await?;
            if response.metadata().contains_key(UNCONFIRMED_KEY) {
                let metadata = response.metadata().clone();
                return Err(Status::with_metadata(Code::NotFound, "no blob", metadata));
            }
            Ok(response)
        };
        let replies = self.measured(Rpc::BatchRead, call).await?.responses;
        let outcome = |name: &Digest| {
            let wire = name.to_wire();
            let reply = replies
                .iter()
                .find(|reply| reply.digest.as_ref() == Some(&wire));
            match reply {
                None => Err(CallError::from(&Status::unknown(
                    "the response omits this blob",
                ))),
                Some(reply) => match reply.status.as_ref().filter(|status| status.code != 0) {
                    Some(status) => Err(CallError::of_blob(status.code, &status.message)),
                    None => Ok(reply.data.clone()),
                },
            }
        };
        Ok(names.iter().map(outcome).collect())
    }

    /// Reads a range of a blob with ByteStream. A limit of 0 reads to the end.
    pub async fn read(&self, name: Digest, offset: u64, limit: u64) -> CallResult<Vec<u8>> {
        let request = ReadRequest {
            resource_name: self.scope.resource(&format!("blobs/{name}")),
            read_offset: offset as i64,
            read_limit: limit as i64,
        };
        let call = async {
            let mut stream = self.bytes().read(request).await?.into_inner();
            let mut bytes = Vec::new();
            while let Some(part) = stream.message().await? {
                bytes.extend_from_slice(&part.data);
                if bytes.len() as u64 > name.size {
                    return Err(Status::internal("more bytes than the blob has"));
                }
            }
            Ok(Response::new(bytes))
        };
        self.measured(Rpc::Read, call).await
    }

    /// Uploads a blob with ByteStream under the resource name `upload`, starting at the offset
    /// `from`. Fails unless `committed_size` is the blob's size.
    pub async fn write(&self, upload: &str, data: Bytes, from: u64) -> CallResult<()> {
        let size = data.len() as u64;
        self.scope.admit_data(&data)?;
        let messages = messages(&self.scope.resource(upload), data, from);
        self.write_messages(tokio_stream::iter(messages), size)
            .await
    }

    /// Sends the messages of an upload as the stream yields them, and checks that the node commits
    /// `size` bytes. The scope is not applied to them.
    pub(crate) async fn write_messages(
        &self,
        messages: impl Stream<Item = WriteRequest> + Send + 'static,
        size: u64,
    ) -> CallResult<()> {
        let call = async { self.bytes().write(messages).await };
        let committed = self.measured(Rpc::Write, call).await?.committed_size;
        if committed != size as i64 {
            let text = format!("committed_size is {committed}, not {size}");
            return Err(CallError::from(&Status::data_loss(text)));
        }
        Ok(())
    }

    /// Starts an upload, and aborts it after the first `bytes` bytes.
    pub(crate) async fn write_and_abort(&self, upload: &str, data: Bytes, bytes: usize) {
        if self.scope.admit_data(&data).is_err() {
            return;
        }
        let upload = self.scope.resource(upload);
        let mut parts = messages(&upload, data.slice(..bytes.min(data.len())), 0);
        for part in &mut parts {
            part.finish_write = false;
        }
        // With a capacity of one, a send completes only after the previous message was taken.
        let (send, receive) = mpsc::channel(1);
        let mut bytes_api = self.bytes();
        let call = bytes_api.write(ReceiverStream::new(receive));
        let sent = async {
            for part in parts {
                if send.send(part).await.is_err() {
                    return;
                }
            }
            // Wait until the last message has been taken.
            let _ = send.reserve().await;
        };
        tokio::select! {
            () = sent => {}
            // The call ended early, because the blob already exists or the node is unreachable.
            _ = call => {}
        }
    }

    /// Returns the committed size of an upload, and whether the upload is complete.
    pub async fn query_write(&self, upload: &str) -> CallResult<(u64, bool)> {
        let request = QueryWriteStatusRequest {
            resource_name: self.scope.resource(upload),
        };
        let call = async { self.bytes().query_write_status(request).await };
        let reply = self.measured(Rpc::QueryWrite, call).await?;
        let committed = u64::try_from(reply.committed_size).unwrap_or_default();
        Ok((committed, reply.complete))
    }

    /// Calls FetchBlob. Returns the first URI that is found, and the digest that it points to.
    pub async fn fetch_blob(&self, uris: &[String]) -> CallResult<(String, Digest)> {
        let request = FetchBlobRequest {
            instance_name: self.scope.instance().into(),
            ..requests::fetch(uris)
        };
        let call = async {
            let mut client = FetchClient::new(self.authorized());
            let response = client.fetch_blob(request).await?.into_inner();
            let code = response.status.as_ref().map_or(0, |status| status.code);
            match response.blob_digest.as_ref().and_then(Digest::from_wire) {
                Some(name) if code == 0 => Ok(Response::new((response.uri, name))),
                None if code == 0 => Err(Status::internal("the hit has no valid digest")),
                _ => Err(Status::new(
                    tonic::Code::from_i32(code),
                    "status in the response body",
                )),
            }
        };
        self.measured(Rpc::FetchBlob, call).await
    }

    /// Points all URIs of the request at its blob with PushBlob. A push that the node acknowledges
    /// but drops, for example because it is full, is returned as RESOURCE_EXHAUSTED.
    pub async fn push_blob(&self, mut request: PushBlobRequest) -> CallResult<()> {
        self.scope.admit_push(&mut request);
        let call = async {
            let response = PushClient::new(self.authorized())
                .push_blob(request)
                .await?;
            match response.metadata().get("weir-not-kept") {
                Some(reason) => Err(Status::resource_exhausted(format!("not kept: {reason:?}"))),
                None => Ok(response),
            }
        };
        self.measured(Rpc::PushBlob, call).await.map(drop)
    }

    /// Calls GetActionResult.
    pub async fn get_result(&self, request: GetActionResultRequest) -> CallResult<ActionResult> {
        let call = async { self.results().get_action_result(request).await };
        self.measured(Rpc::GetResult, call).await
    }

    /// Calls UpdateActionResult.
    pub async fn update_result(&self, request: UpdateActionResultRequest) -> CallResult<()> {
        let call = async { self.results().update_action_result(request).await };
        self.measured(Rpc::UpdateResult, call).await.map(drop)
    }

    /// Returns the value of a key in the key-value cache. A miss is NOT_FOUND.
    pub async fn get_value(&self, key: &str) -> CallResult<Bytes> {
        let call = async {
            match self.request(Method::GET, key, Bytes::new()).await? {
                (StatusCode::OK, value) => Ok(Response::new(value)),
                (StatusCode::NOT_FOUND, _) => Err(Status::not_found("no value")),
                (status, _) => Err(Status::unavailable(status.to_string())),
            }
        };
        self.measured(Rpc::GetValue, call).await
    }

    /// Writes the value of a key in the key-value cache. A value that the cluster reports as
    /// dropped may still be stored on some node.
    pub async fn put_value(&self, key: &str, value: Bytes) -> CallResult<()> {
        let call = async {
            match self.request(Method::PUT, key, value).await? {
                (StatusCode::OK, _) => Ok(Response::new(())),
                (status, _) => Err(Status::unavailable(status.to_string())),
            }
        };
        self.measured(Rpc::PutValue, call).await
    }

    /// Sends a plain HTTP request for a key, and returns the response's status and body.
    async fn request(
        &self,
        method: Method,
        key: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Status> {
        let request = Request::builder()
            .method(method)
            .uri(format!("/kv/chaos/{key}"))
            .body(Body::new(Full::new(body)))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let response = self.channel.clone().oneshot(request).await;
        let response = response.map_err(|error| Status::from_error(error.into()))?;
        let (head, body) = response.into_parts();
        Ok((head.status, body.collect().await?.to_bytes()))
    }

    fn results(&self) -> ActionCacheClient<Channel> {
        ActionCacheClient::new(self.channel.clone())
    }

    /// Returns the channel with credentials. Action results and values do not use it, because they
    /// cannot be confined to a scope.
    fn authorized(&self) -> Authorized {
        InterceptedService::new(self.channel.clone(), self.credentials.clone())
    }

    fn cas(&self) -> CasClient<Authorized> {
        // The limit leaves space for the message around a full batch.
        CasClient::new(self.authorized()).max_decoding_message_size(8 << 20)
    }

    fn bytes(&self) -> ByteStreamClient<Authorized> {
        ByteStreamClient::new(self.authorized())
    }

    async fn measured<T>(
        &self,
        rpc: Rpc,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> CallResult<T> {
        let start = self.clock.now();
        let response = call.await;
        let code = response
            .as_ref()
            .err()
            .map_or(tonic::Code::Ok, Status::code);
        self.meter
            .add(rpc, self.number, start, self.clock.now(), code);
        match response {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(CallError::from(&status)),
        }
    }
}

/// Returns the resource name of an upload.
#[must_use]
pub fn upload_name(name: Digest, number: u64) -> String {
    // Clients send version 4 UUIDs here.
    format!(
        "uploads/{:08x}-0000-4000-8000-{:012x}/blobs/{}/{}",
        number >> 48,
        number & 0xffff_ffff_ffff,
        name.hex(),
        name.size
    )
}

/// Splits an upload into messages, starting at the offset `from`.
pub(crate) fn messages(upload: &str, data: Bytes, from: u64) -> Vec<WriteRequest> {
    let mut messages = Vec::new();
    let mut at = (from as usize).min(data.len());
    loop {
        let end = (at + MESSAGE_BYTES).min(data.len());
        let name = if messages.is_empty() { upload } else { "" };
        messages.push(requests::write(name, &data, at..end));
        if end == data.len() {
            return messages;
        }
        at = end;
    }
}
