//! Tries every call and route of a node with one identity, and collects all that the node returns.
//!
//! The calls come from the descriptors of the protocols, so a new one is part of the tour at once.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use anyhow::{Result, anyhow};
use bytes::Bytes;
use http::{Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use rustix::{process::Uid, thread::set_thread_uid};
use tokio::{net::TcpSocket, time::timeout};
use tonic::{body::Body, transport::Endpoint};
use tower::ServiceExt;
use weir_core::Digest;

/// Time after which a response that is still streaming is abandoned.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The source address of a service mesh's sidecar, which a node treats as another machine.
const REMOTE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);
const NOBODY: u32 = 65_534;

const PAGES: [&str; 12] = [
    "",
    "action",
    "artifact",
    "builds",
    "connect",
    "dashboard",
    "download",
    "history",
    "project",
    "releases",
    "search",
    "space",
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    OtherMachine,
    /// The user `nobody` on the node's machine, which needs root to impersonate.
    OtherUser,
}

/// What a visitor knows or guesses about the data that they want.
pub(super) struct Knowledge<'a> {
    pub(super) instances: &'a [&'a str],
    pub(super) blob: Digest,
    pub(super) uri: &'a str,
    pub(super) key: &'a str,
}

/// Returns each request to the port at `url` with the headers, body and trailers of its response.
pub(super) fn responses(
    url: &str,
    origin: Origin,
    token: Option<&str>,
    known: &Knowledge<'_>,
) -> Result<Vec<(String, Vec<u8>)>> {
    let address = url.trim_start_matches("http://").parse()?;
    // A socket belongs to the user of the thread that creates it.
    let visit = || {
        if let Origin::OtherUser = origin {
            set_thread_uid(Uid::from_raw(NOBODY))?;
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(visit(address, origin, token, known))
    };
    let visited = thread::scope(|scope| scope.spawn(visit).join());
    visited.map_err(|_| anyhow!("the tour has panicked"))?
}

async fn visit(
    address: SocketAddr,
    origin: Origin,
    token: Option<&str>,
    known: &Knowledge<'_>,
) -> Result<Vec<(String, Vec<u8>)>> {
    let connect = tower::service_fn(move |_: Uri| async move {
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        if let Origin::OtherMachine = origin {
            socket.bind((REMOTE, 0).into())?;
        }
        io::Result::Ok(TokioIo::new(socket.connect(address).await?))
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let channel = endpoint.connect_with_connector(connect).await?;
    let mut responses = Vec::new();
    for instance in known.instances {
        for mut request in calls(instance, known)?
            .into_iter()
            .chain(pages(instance, known)?)
        {
            if let Some(token) = token {
                let value = format!("Bearer {token}").parse()?;
                request.headers_mut().insert("authorization", value);
            }
            let name = format!("{} in {instance:?}", request.uri());
            let response = channel.clone().oneshot(request.map(Body::new)).await?;
            let (head, mut body) = response.into_parts();
            let mut received = format!("{:?}", head.headers).into_bytes();
            while let Some(Ok(frame)) = timeout(RESPONSE_TIMEOUT, body.frame()).await? {
                match frame.into_data() {
                    Ok(data) => received.extend(data),
                    Err(trailers) => received.extend(format!("{trailers:?}").bytes()),
                }
            }
            responses.push((name, received));
        }
    }
    Ok(responses)
}

fn calls(instance: &str, known: &Knowledge<'_>) -> Result<Vec<Request<Full<Bytes>>>> {
    let pool = DescriptorPool::decode(weir_proto::DESCRIPTORS)?;
    let mut requests = Vec::new();
    for service in pool.services() {
        for method in service.methods() {
            // The first names the ref, and the second selects all refs.
            for uri in [known.uri, "*"] {
                let message = filled(method.input(), instance, uri, known.blob).encode_to_vec();
                let length = u32::try_from(message.len())?.to_be_bytes();
                let request = Request::post(format!("/{}/{}", service.full_name(), method.name()))
                    .header("content-type", "application/grpc")
                    .header("te", "trailers");
                requests.push(request.body([&[0], &length[..], &message].concat().into())?);
                if filled(method.input(), instance, "*", known.blob).encode_to_vec() == message {
                    break;
                }
            }
        }
    }
    Ok(requests)
}

/// Returns a message in which every field that can name an instance, a ref or a blob does so.
fn filled(
    descriptor: MessageDescriptor,
    instance: &str,
    uri: &str,
    blob: Digest,
) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let value = match (field.name(), field.kind()) {
            ("instance" | "instance_name", Kind::String) => Value::String(instance.into()),
            ("uri" | "uris" | "key", Kind::String) => Value::String(uri.into()),
            ("hash", Kind::String) => Value::String(blob.hash_hex()),
            ("size_bytes", Kind::Int64) => Value::I64(blob.size.cast_signed()),
            ("resource_name", Kind::String) => Value::String(
                format!("{instance}/blobs/{blob}")
                    .trim_start_matches('/')
                    .into(),
            ),
            (_, Kind::Message(inner)) if ["Digest", "RefFilter"].contains(&inner.name()) => {
                Value::Message(filled(inner, instance, uri, blob))
            }
            _ => continue,
        };
        let value = if field.is_list() {
            Value::List(vec![value])
        } else {
            value
        };
        message.set_field(&field, value);
    }
    message
}

fn pages(instance: &str, known: &Knowledge<'_>) -> Result<Vec<Request<Full<Bytes>>>> {
    let hash = known.blob.hash_hex();
    let key = known.key;
    let blob = known.blob;
    let prefix = if instance.is_empty() {
        String::new()
    } else {
        format!("/{instance}")
    };
    let paths = [
        "/".to_owned(),
        "/metrics".into(),
        "/status".into(),
        format!("{prefix}/cas/{hash}"),
        format!("{prefix}/ac/{hash}"),
        format!("{prefix}/blobs/{blob}"),
        format!("/kv{prefix}/{key}"),
    ];
    let pages = PAGES.map(|page| format!("/ui/{page}?instance={instance}&q=urn&digest={blob}"));
    let requests = paths.into_iter().chain(pages);
    Ok(requests
        .map(|path| Request::get(path).body(Full::default()))
        .collect::<Result<_, _>>()?)
}
