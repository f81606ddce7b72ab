//! Protects: a named instance reads the default instance of an upstream that rejects its name, and
//! of no other. Such a rejection removes no copy, and other rejections are not misses.

use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;
use weir_auth::access::{Access, AccessSource};
use weir_cache::sources::Upstreams;
use weir_core::ClusterId;
use weir_listener::listen::{Port, caller::Connection};
use weir_proto::{
    asset::{FetchBlobRequest, FetchBlobResponse, fetch_client::FetchClient},
    reapi::{
        BatchReadBlobsRequest, BatchReadBlobsResponse, GetActionResultRequest,
        batch_read_blobs_response,
    },
    rpc,
};
use weir_upstream::UpstreamClients;

use super::*;
use crate::upstream_client::{Scripted, data};

const CONTENT: &[u8] = b"the only blob of the upstream";
const URI: &str = "urn:sdk";

/// How a server responds to a call for an instance that it does not have.
type Rejection = fn(&str) -> Status;

fn casd(_method: &str) -> Status {
    Status::invalid_argument("Invalid instance name \"os\"")
}

/// Responds like bb-remote-asset and bb-storage with a demultiplexing backend.
fn buildbarn(method: &str) -> Status {
    let cause = "Unknown instance name: \"os\"";
    match method {
        "FetchBlob" => quoted_in_miss("InvalidArgument", cause),
        _ => Status::invalid_argument(cause),
    }
}

/// Returns the status with which bb-remote-asset passes on an error of its storage.
fn quoted_in_miss(code: &str, cause: &str) -> Status {
    Status::not_found(format!(
        "Not found (retrieving cached blob failed with: rpc error: code = {code} desc = {cause})"
    ))
}

/// A server whose default instance has one ref with its blob, and a result for every action.
struct Public {
    url: String,
    has_ref: Arc<Mutex<bool>>,
    /// The instance of each call so far.
    instances: Arc<Mutex<Vec<String>>>,
}

/// The instance name is the first field of every request but that of ByteStream.
#[derive(Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

impl Public {
    async fn start(reject: Rejection) -> Self {
        let has_ref = Arc::new(Mutex::new(true));
        let instances = Arc::<Mutex<Vec<String>>>::default();
        let has = Arc::clone(&has_ref);
        let seen = Arc::clone(&instances);
        let server = Scripted::with_statuses(move |method, request| {
            let name = Named::decode(request.clone()).unwrap().name;
            let instance = name.split("blobs/").next().unwrap();
            seen.lock().push(instance.into());
            let rejection = (!instance.is_empty()).then(|| reject(method));
            Some(match respond(method, request, rejection, *has.lock()) {
                Ok(message) => (vec![message], Status::ok("")),
                Err(status) => (Vec::new(), status),
            })
        });
        Self {
            url: server.await.url,
            has_ref,
            instances,
        }
    }

    fn config(&self) -> Upstream {
        Upstream {
            timeout_ms: 15_000,
            ..Upstream::new(&self.url)
        }
    }

    async fn mirror(&self, edit: impl FnOnce(&mut Upstream)) -> Server {
        let server = Server::start().await;
        let mut upstream = self.config();
        edit(&mut upstream);
        set_upstream(&server, upstream).await;
        server
    }
}

fn respond(
    method: &str,
    request: Bytes,
    rejection: Option<Status>,
    has_ref: bool,
) -> Result<Vec<u8>, Status> {
    let blob = Some(wire(Digest::of(CONTENT)));
    match (method, rejection) {
        ("BatchReadBlobs", rejection) => {
            let response = batch_read_blobs_response::Response {
                digest: BatchReadBlobsRequest::decode(request)
                    .unwrap()
                    .digests
                    .pop(),
                data: CONTENT.into(),
                status: rejection.map(|status| rpc::Status {
                    code: status.code().into(),
                    message: status.message().into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let responses = vec![response];
            Ok(BatchReadBlobsResponse { responses }.encode_to_vec())
        }
        (_, Some(rejection)) => Err(rejection),
        ("FetchBlob", _) if has_ref && FetchBlobRequest::decode(request).unwrap().uris == [URI] => {
            let response = FetchBlobResponse {
                blob_digest: blob,
                ..Default::default()
            };
            Ok(response.encode_to_vec())
        }
        ("FetchBlob", _) => Err(Status::not_found("")),
        ("Read", _) => Ok(data(CONTENT)),
        _ => Ok(Vec::new()),
    }
}

async fn fetch_in_os(mirror: &Server, uri: &str) -> Code {
    let request = FetchBlobRequest {
        instance_name: "os".into(),
        ..requests::fetch(vec![uri.into()])
    };
    let mut client = FetchClient::new(mirror.channel.clone());
    let fetched = client.fetch_blob(request).await;
    fetched.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn has_copy(mirror: &Server) -> bool {
    let key = RefKey::new(RefKind::Blob, "os", URI, Vec::new());
    mirror.consensus.applied_ref(&key).unwrap().is_some()
}

#[tokio::test]
async fn a_rejected_name_reads_the_default_instance_and_never_drops_a_copy() {
    for reject in [casd, buildbarn] {
        let public = Public::start(reject).await;
        let mirror = public
            .mirror(|upstream| (upstream.drop_absent, upstream.refresh_seconds) = (true, 0))
            .await;
        assert_eq!(fetch_in_os(&mirror, URI).await, Code::Ok);
        until("the ref is copied", || ready(has_copy(&mirror))).await;
        let request = GetActionResultRequest {
            instance_name: "os".into(),
            ..asked(Digest::of(b"action"))
        };
        client(&mirror).get_action_result(request).await.unwrap();

        *public.has_ref.lock() = false;
        public.instances.lock().clear();
        assert_eq!(fetch_in_os(&mirror, URI).await, Code::Ok);
        assert!(has_copy(&mirror));
        // The copy was compared, and the rejected name was not sent again.
        let instances = public.instances.lock().clone();
        assert!(!instances.is_empty() && instances.concat().is_empty());
    }
}

#[tokio::test]
async fn a_rejection_for_each_blob_of_a_batch_reads_the_default_instance() {
    let public = Public::start(|method| match method {
        "GetCapabilities" => Status::unimplemented(""),
        _ => buildbarn(method),
    });
    let mirror = public.await.mirror(|_| {}).await;
    let request = BatchReadBlobsRequest {
        instance_name: "os".into(),
        ..requests::batch_read(&[Digest::of(CONTENT)])
    };
    let mut cas = ContentAddressableStorageClient::new(mirror.channel.clone());
    let read = cas.batch_read_blobs(request).await.unwrap().into_inner();
    assert_eq!(read.responses[0].data, CONTENT);
}

#[tokio::test]
async fn other_rejections_are_reported_and_do_not_read_the_default_instance() {
    let cases: [(Rejection, bool); 6] = [
        (|_| quoted_in_miss("NotFound", "Object not found"), false),
        (|_| quoted_in_miss("PermissionDenied", "Denied"), true),
        (|_| Status::not_found(""), false),
        (|_| Status::permission_denied("Invalid instance name"), true),
        (
            |_| Status::invalid_argument("Unknown digest function"),
            true,
        ),
        (|_| Status::failed_precondition("not now"), true),
    ];
    for (reject, is_rejection) in cases {
        let public = Public::start(reject).await;
        let mirror = public.mirror(|_| {}).await;
        let clients = UpstreamClients::new(mirror.consensus.state());
        let connection = Connection {
            port: Port::Client,
            local_port: 0,
            address: None,
            identity: weir_auth::access::Identity::Anonymous,
            is_secure: true,
            is_tls: false,
            route: Default::default(),
            access: AccessSource::fixed(Access::default()).now(),
            notes: None,
            via: Default::default(),
            call: None,
        };
        let upstream = &clients.for_caller(&connection.caller("os").unwrap())[0];
        let uris = [URI.to_owned()];
        let found = upstream.find_ref(RefKind::Blob, &uris, &[], None).await;
        let result = upstream.find_result(Digest::of(b"a").into(), Some(1));
        assert_eq!([found.is_err(), result.await.is_err()], [is_rejection; 2]);
        assert_eq!(*public.instances.lock(), ["os", "os"]);
        let client = &clients.current()[0];
        let reported = client.rejected_lookups().unwrap_or_default();
        assert_eq!(reported.contains("refs in instance \"os\""), is_rejection);
        assert_eq!(client.counts.misses.get(), if is_rejection { 0 } else { 2 });
    }
}

#[tokio::test]
async fn a_client_cannot_make_an_error_look_like_a_rejected_name() {
    let instances = Arc::<Mutex<Vec<String>>>::default();
    let seen = Arc::clone(&instances);
    let echoing = Scripted::with_statuses(move |_, request| {
        let request = FetchBlobRequest::decode(request).unwrap();
        seen.lock().push(request.instance_name);
        let status = if request.uris[0].contains(' ') {
            Status::invalid_argument(&request.uris[0])
        } else {
            Status::not_found("")
        };
        Some((Vec::new(), status))
    });
    let mirror = echoing
        .await
        .mirror(|upstream| upstream.timeout_ms = 15_000)
        .await;
    for uri in ["urn:unknown instance name", URI] {
        assert_eq!(fetch_in_os(&mirror, uri).await, Code::NotFound);
    }
    assert_eq!(*instances.lock(), ["os"; 3]);
}

#[tokio::test]
async fn the_check_finds_out_whether_a_wrong_instance_looks_like_a_miss() {
    let cases: [(Rejection, bool); 3] = [
        (casd, true),
        (buildbarn, true),
        (|_| Status::not_found(""), false),
    ];
    let check = |config| async move {
        let services = weir_upstream::check("a", &config, ClusterId(u128::MAX)).await;
        services.unwrap().rejects_unknown_instances
    };
    for (reject, is_told) in cases {
        assert_eq!(check(Public::start(reject).await.config()).await, is_told);
    }
    let weir = Server::start().await;
    assert!(!check(Upstream::new(weir.endpoint.uri().to_string())).await);
}

#[tokio::test]
async fn a_named_instance_reads_the_default_instance_of_weir_only_on_request() {
    for (upstream_instance, expected) in [(None, Code::NotFound), (Some(""), Code::Ok)] {
        let (origin, mirror) = pair(|upstream| {
            upstream.instance = "os".into();
            upstream.upstream_instance = upstream_instance.map(String::from);
        })
        .await;
        push_artifact(&origin, "a", 1).await;
        assert_eq!(fetch_in_os(&mirror, &key("a").uri).await, expected);
    }
}

#[tokio::test]
async fn the_check_rejects_an_upstream_that_can_give_no_hits() {
    for lookup in ["FetchBlob", "GetActionResult", "GetReference"] {
        let server = Scripted::with_statuses(move |method, _| {
            let status = if method == "Read" || method == lookup {
                Status::not_found("")
            } else {
                Status::unimplemented("")
            };
            Some((Vec::new(), status))
        });
        let config = Upstream::new(&server.await.url);
        let error = weir_upstream::check("a", &config, ClusterId(u128::MAX))
            .await
            .err();
        let is_explained = error.map(|error| error.to_string().contains("can give no hits"));
        assert_eq!(is_explained, (lookup == "GetReference").then_some(true));
    }
}
