//! Fuzz targets of the node: see [`weir_core::testing::fuzzing`].

use std::{
    path::Path,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Request, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE},
    response::Parts,
};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::{
    runtime::{Builder, Runtime},
    sync::mpsc,
    time::timeout,
};
use tonic::{Code, body::Body, service::Routes};
use tower::ServiceExt;
use weir_auth::access::{Access, AccessSource, Identity, StoredRules};
use weir_cache::compression::Decoder;
use weir_core::{
    ClusterId, Digest, Error, NodeId,
    blob::{BlobStore, CheckedFrame, FRAME_BYTES, Frame, Verified, put_bytes},
    disk::Disk,
    testing::{MemoryStore, SimDisk, fuzzing::Target, sample},
    text_file,
};
use weir_daemon::{
    assemble::{ClientPort, ClientPortParts},
    config::Config,
};
use weir_listener::{
    config::ApiConfig,
    listen::{Port, caller::Connection},
};
use weir_metadata::{
    Settings,
    testing::{MemoryConsensus, member},
};
use weir_proto::reapi::FindMissingBlobsRequest;
use weir_protocols::{
    grpc::{find_missing_codec::FindMissingRequest, resource_name},
    http::Usage,
};
use weir_raft::fuzzing::Damage;
use weir_reapi::{
    digest,
    inspect::{Artifact, directory, log, yaml},
    tree,
};
use weir_replication::testing::action_cache;
use weir_store::{Capacity, LocalStore, OpenError, StoreConfig, fsck};

use crate::cli::{self, ClusterDocument};

/// The fuzz targets of this crate.
pub const TARGETS: &[Target] = &[
    ("access", access),
    ("artifact", artifact),
    ("call", call),
    ("cluster_document", cluster_document),
    ("compressed_upload", compressed_upload),
    ("config", config),
    ("credentials", credentials),
    ("find_missing", find_missing),
    ("frame", frame),
    ("http", http_request),
    ("key_list", key_list),
    ("resource_name", resource_name),
    ("store", store),
    ("store_increment", store_increment),
];

/// Access rules with a signing service, a token and an isolated instance.
const RULES: &str = include_str!("../../chaos-tests/fuzz/kept/access/every-part.toml");

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut runtime = Builder::new_multi_thread();
    runtime
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("threads can be started")
});

/// Fuzzes the parser of access rules. Storing them with their revocations must preserve the text.
fn access(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    let stored = StoredRules::parse(text);
    let again = StoredRules::parse(&stored.replaced_by(text));
    assert_eq!(again.text.trim_end(), stored.text.trim_end());
    if let Ok(access) = Access::parse(text) {
        drop(access.warnings());
        for instance in ["", "a", "a/b"] {
            let _ = access.decide(&Identity::Anonymous, 1, instance);
            access.keyspace(instance);
        }
    }
}

/// Fuzzes the decoders of artifact blobs. Checks that no entry name can escape a directory, and
/// that no log can control a terminal.
fn artifact(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    drop(Artifact::decode(Digest::EMPTY, bytes.clone()));
    if let Some(named) = tree::parse_directory(input) {
        assert_eq!(tree::subdirectories(input), Some(named.directories));
    }
    drop(tree::parse(input));
    drop(yaml::flatten(&String::from_utf8_lossy(input)));
    for entry in directory::decode(Digest::EMPTY, bytes).unwrap_or_default() {
        assert!(!entry.name.contains('/') && entry.name != "..");
    }
    let is_control = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\t');
    assert!(!log::plain_text(input).contains(is_control));
}

/// Fuzzes the identification of callers. The input is the value of the `authorization` header, a
/// newline, and the URI.
fn credentials(input: &[u8]) {
    static ACCESS: LazyLock<Access> =
        LazyLock::new(|| Access::parse(RULES).expect("the rules make sense"));
    let at = input.iter().position(|byte| *byte == b'\n');
    let (value, uri) = input.split_at(at.unwrap_or(input.len()));
    let mut headers = HeaderMap::new();
    if let Ok(value) = HeaderValue::from_bytes(value) {
        headers.insert(AUTHORIZATION, value);
    }
    let uri = Uri::try_from(uri.get(1..).unwrap_or_default()).unwrap_or_default();
    let identity = ACCESS.identify(&Identity::Anonymous, &headers, &uri);
    assert!(!matches!(identity, Identity::Token(name) if &*name != "ci"));
}

/// Fuzzes the parser of `weir.toml`. Any valid configuration must round-trip.
fn config(input: &[u8]) {
    if let Ok(text) = str::from_utf8(input)
        && let Ok(config) = Config::parse("weir.toml", text, &[])
    {
        let written = config.to_toml();
        let again = Config::parse("weir.toml", &written, &[]).expect("it was just written");
        assert_eq!(again.to_toml(), written);
    }
}

/// Fuzzes the document of `weir apply`. The extracted rules must equal the corresponding sections.
fn cluster_document(input: &[u8]) {
    if let Ok(text) = str::from_utf8(input)
        && let Ok(document) = ClusterDocument::parse(text, "".as_ref())
    {
        let parse = |text: &str| text.parse::<toml::Table>().expect("it is valid TOML");
        let mut whole = parse(&text.replace("\r\n", "\n"));
        for (name, rules) in [
            ("access", document.access),
            ("retention", document.retention),
        ] {
            assert_eq!(
                rules.map(|rule| toml::Value::Table(parse(&rule))),
                whole.remove(name)
            );
        }
    }
}

/// Fuzzes lists of cache keys. Each entry must be one word, and each element must belong to one.
fn key_list(input: &[u8]) {
    if let Ok(text) = text_file::decode(input)
        && let Ok(list) = cli::key_list::parse(&text)
    {
        for entry in &list.entries {
            assert!(!entry.is_empty() && !entry.contains(char::is_whitespace));
        }
        for (key, _) in &list.elements {
            assert!(list.entries.contains(key));
        }
    }
}

/// Checks that the hand-written FindMissing decoder agrees with the generated one.
fn find_missing(input: &[u8]) {
    let own = FindMissingRequest::decode(&Bytes::copy_from_slice(input));
    let generated = FindMissingBlobsRequest::decode(input);
    if let (Ok(own), Ok(generated)) = (own, generated) {
        let digests = generated.blob_digests.iter().map(digest::parse);
        let digests: Result<Vec<_>, _> = digests.collect();
        assert_eq!(own.digests, digests.expect("the other codec has read them"));
        assert_eq!(own.instance, generated.instance_name);
        assert_eq!(own.function, generated.digest_function);
    }
}

/// Fuzzes compressed frames. The input is the declared length (u32) followed by zstd bytes. A frame
/// that would be stored unchanged must decode to the verified bytes, including in a client's
/// streaming decoder.
fn frame(input: &[u8]) {
    let Some((len, bytes)) = input.split_first_chunk() else {
        return;
    };
    let len = u32::from_le_bytes(*len);
    let bytes = Bytes::copy_from_slice(bytes);
    let Some(checked) = CheckedFrame::decode(Frame::Zstd { bytes, len }) else {
        return;
    };
    assert!(checked.plain().len() == len as usize && len as usize <= FRAME_BYTES);
    if let Some(stored) = checked.storable_at(0, len.into()) {
        let streamed = zstd::decode_all(&stored[..]).expect("clients can decode it");
        assert_eq!(streamed, checked.plain()[..]);
    }
}

/// Fuzzes ByteStream resource names for reads and uploads. The canonical form of a parsed name must
/// parse to the same value.
fn resource_name(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    for (read, prefix) in [
        (resource_name::read as fn(&str) -> _, ""),
        (resource_name::upload, "uploads/id/"),
    ] {
        let Ok(name) = read(text) else {
            continue;
        };
        let form = if name.is_compressed {
            "compressed-blobs/zstd"
        } else {
            "blobs"
        };
        let instance = name.scope.name();
        let digest = name.digest;
        let function = name
            .function
            .map(|function| format!("{}/", function.name()));
        let canonical = format!(
            "{instance}/{prefix}{form}/{}{}/{}",
            function.unwrap_or_default(),
            digest.hash_hex(),
            digest.size
        );
        assert_eq!(read(&canonical), Ok(name), "{canonical}");
    }
}

/// Fuzzes compressed uploads. The input is the blob's size (u16) followed by the compressed bytes.
/// The decoder must produce exactly that size or fail, and never more.
fn compressed_upload(input: &[u8]) {
    let Some((size, input)) = input.split_first_chunk() else {
        return;
    };
    let size = u16::from_le_bytes(*size).into();
    let decompress = |mut input: Bytes| {
        let mut decoder = Decoder::new(Digest {
            size,
            ..Digest::EMPTY
        })?;
        let mut written = 0;
        while let Some(piece) = decoder.next(&mut input)? {
            written += piece.len() as u64;
            assert!(written <= size);
        }
        Ok::<_, Error>(written + decoder.finish()?.len() as u64)
    };
    if let Ok(written) = decompress(Bytes::copy_from_slice(input)) {
        assert_eq!(written, size);
    }
}

/// Fuzzes gRPC calls to the client port. The input is the path, a newline, and one message. The
/// response must never be an internal server error.
fn call(input: &[u8]) {
    let (path, message) = split_line(input);
    let mut body = vec![0];
    body.extend((message.len() as u32).to_be_bytes());
    body.extend(message);
    let request = Request::post(path)
        .header("content-type", "application/grpc")
        .body(Body::new(Full::new(Bytes::from(body))));
    let Ok(request) = request else {
        return;
    };
    let (head, trailers) = send_request(request);
    for headers in [Some(head.headers), trailers].iter().flatten() {
        if let Some(status) = tonic::Status::from_header_map(headers) {
            let is_ours = matches!(
                status.code(),
                Code::Internal | Code::Unknown | Code::DataLoss
            );
            // gRPC specifies INTERNAL for a message that is not valid Protobuf (statuscodes.md).
            let is_unread = status.message().contains("decode Protobuf");
            assert!(!is_ours || is_unread, "{status}");
        }
    }
}

/// Fuzzes plain HTTP requests to the client port. The input is a line with the method, path and
/// content type, followed by the body. The response must never be an internal server error.
fn http_request(input: &[u8]) {
    let (line, body) = split_line(input);
    let mut words = line.splitn(3, |byte| *byte == b' ');
    let mut word = || words.next().unwrap_or_default();
    let method = word();
    let path = word();
    let kind = word();
    let request = Request::builder().method(method).uri(path);
    let request = request.header(CONTENT_TYPE, kind).header(ACCEPT, kind);
    let body = Full::new(Bytes::copy_from_slice(body));
    if let Ok(request) = request.body(Body::new(body)) {
        let (head, _) = send_request(request);
        assert_ne!(head.status, StatusCode::INTERNAL_SERVER_ERROR);
        // Some uploads, such as a narinfo, are parsed only when they are read.
        if method == b"PUT" && head.status.is_success() {
            http_request(&[&b"GET "[..], path].concat());
        }
    }
}

/// Splits the input into its first line and the remainder.
fn split_line(input: &[u8]) -> (&[u8], &[u8]) {
    let at = input.iter().position(|byte| *byte == b'\n');
    let (line, rest) = input.split_at(at.unwrap_or(input.len()));
    (line, rest.get(1..).unwrap_or_default())
}

/// Sends a request to an in-memory client port, and returns the head and trailers of the response.
fn send_request(mut request: Request<Body>) -> (Parts, Option<HeaderMap>) {
    static ROUTES: LazyLock<Routes> = LazyLock::new(|| RUNTIME.block_on(client_port()));
    static ACCESS: LazyLock<AccessSource> =
        LazyLock::new(|| AccessSource::fixed(Access::default()));
    request.extensions_mut().insert(Connection {
        port: Port::Client,
        local_port: 1,
        address: None,
        identity: Identity::Anonymous,
        is_secure: true,
        is_tls: false,
        route: Default::default(),
        access: ACCESS.now(),
        notes: None,
        call: None,
        via: Default::default(),
    });
    let routes = ROUTES.clone();
    RUNTIME.block_on(async {
        let response = routes.oneshot(request).await;
        let (head, body) = response.expect("services do not fail").into_parts();
        // Some response streams never end.
        let body = timeout(Duration::from_millis(20), body.collect()).await;
        let trailers = body.ok().and_then(|body| body.ok()?.trailers().cloned());
        (head, trailers)
    })
}

async fn client_port() -> Routes {
    let members = vec![(NodeId(1), member(1))];
    let consensus = MemoryConsensus::founded(Settings::default(), members);
    let consensus = consensus.expect("one member is a cluster");
    let store = MemoryStore::default();
    let parts = ClientPortParts {
        outside: Default::default(),
        chunked: None,
        refusals: Arc::new(|| Box::pin(async { false })),
        action_cache: action_cache(&store, &consensus),
        store: Arc::new(store),
        consensus: Arc::new(consensus),
        suspects: mpsc::channel(1).0,
        usage: Arc::new(Usage::default),
        config: ApiConfig::default(),
    };
    let port = ClientPort::new(parts).await;
    port.expect("descriptors are whole").routes
}

/// Fuzzes damage to the files of a blob store. The store must either open without the damaged files
/// or return an error.
fn store(input: &[u8]) {
    static WRITTEN: LazyLock<Damage> = LazyLock::new(|| {
        let disk = SimDisk::new();
        let store = open(&disk).expect("the disk is empty");
        let small = sample(1, 100);
        let large = sample(2, (1 << 20) + 9);
        let digest = RUNTIME.block_on(async {
            put_bytes(&*store, small)
                .await
                .expect("the store has free space");
            put_bytes(&*store, large)
                .await
                .expect("the store has free space")
        });
        store.close();
        let directory = format!("files/{}", &digest.hash_hex()[..2]);
        Damage::of(&disk, &["", "segments", "leases", &directory])
    });
    recover(&WRITTEN.apply(input));
}

/// Like [`store`], for the index and the markers of a store that is large enough to write an
/// increment when it is closed.
fn store_increment(input: &[u8]) {
    static WRITTEN: LazyLock<Damage> = LazyLock::new(|| {
        let disk = SimDisk::new();
        for seeds in [0..1_300, 1_300..1_310] {
            let store = open(&disk).expect("the disk is undamaged");
            store.set_cluster(ClusterId(1));
            let blobs = seeds.map(|seed| Verified::of(sample(seed, 20))).collect();
            let results = RUNTIME.block_on(async { store.put_batch(blobs).await });
            assert!(results.iter().all(Result::is_ok));
            store.close();
        }
        assert!(disk.open(Path::new("index.increment")).is_ok());
        Damage::of(&disk, &[""])
    });
    recover(&WRITTEN.apply(input));
}

/// Checks a damaged store, and then opens and closes it.
fn recover(disk: &SimDisk) {
    let _entered = RUNTIME.enter();
    drop(fsck::check(disk));
    if let Ok(store) = open(disk) {
        store.set_cluster(ClusterId(1));
        store.close();
    }
}

fn open(disk: &SimDisk) -> Result<Arc<LocalStore>, OpenError> {
    let config = StoreConfig {
        capacity: Capacity::Bytes(64 << 20),
        segment_bytes: 64 << 10,
        ..StoreConfig::default()
    };
    LocalStore::open(config, Arc::new(disk.clone()))
}

#[cfg(test)]
mod tests {
    mod slow {
        #[test]
        #[ignore = "slow"]
        fn kept_inputs_and_changes_of_them_break_nothing() {
            weir_core::testing::fuzzing::check_kept(crate::fuzzing::TARGETS);
        }
    }
}
