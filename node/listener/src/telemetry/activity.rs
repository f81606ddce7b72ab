//! Client activity: the counters behind the dashboard, the build log, and the live requests for
//! `weir tail`.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, UNIX_EPOCH},
};

use http::{HeaderValue, Request, StatusCode, Uri, header::USER_AGENT};
use percent_encoding::percent_decode;
use tokio::sync::broadcast;
use weir_auth::access::Identity;
use weir_core::{
    clock::{system_now, unix_now},
    report::Traffic,
};
use weir_proto::cluster::{BuildClient, RejectedCalls, RequestRow, build_entry::Outcome};

use super::request_names::{CANCELLED, RequestName, is_success};
use crate::{
    build_log::{BuildLog, Call},
    listen::{
        caller::Connection,
        metadata::{self, Metadata},
        notes::{CallNotes, Noted},
    },
};

/// Maximum number of requests buffered for a slow `weir tail` reader. Beyond that it misses
/// requests, so that no client has to wait for it.
const BACKLOG: usize = 1_024;

/// Maximum number of characters of a name, path or message that are reported.
const TEXT_CHARACTERS: usize = 300;

/// The status code that tells BuildStream that a service exists.
const PROBE_PASSED: &str = "INVALID_ARGUMENT";

/// Records the client requests on one node. Clones share the records.
#[derive(Clone, Debug)]
pub struct Activity(Arc<ActivityState>);

#[derive(Debug)]
struct ActivityState {
    durations: [AtomicU64; Traffic::BUCKETS],
    errors: AtomicU64,
    live: broadcast::Sender<RequestRow>,
    builds: Option<Arc<BuildLog>>,
}

/// A client request that is in progress and is recorded when it ends.
pub(super) struct Observed {
    activity: Activity,
    /// The request's details, or `None` if nothing needed them when it began.
    details: Option<Box<Details>>,
}

/// The details of a request. Headers are stored undecoded, and are decoded only if they are needed.
struct Details {
    identity: Identity,
    address: Option<SocketAddr>,
    notes: Arc<CallNotes>,
    metadata: Option<HeaderValue>,
    /// The URI and the user agent, if this is a plain HTTP request.
    http: Option<(Uri, Option<HeaderValue>)>,
    http_status: Option<StatusCode>,
    message: Option<HeaderValue>,
    sent_bytes: u64,
}

impl Default for Activity {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Activity {
    pub fn new(builds: Option<Arc<BuildLog>>) -> Self {
        Self(Arc::new(ActivityState {
            durations: Default::default(),
            errors: AtomicU64::default(),
            live: broadcast::Sender::new(BACKLOG),
            builds,
        }))
    }

    /// Returns the build log, or `None` if builds are not recorded.
    pub fn builds(&self) -> Option<Arc<BuildLog>> {
        self.0.builds.clone()
    }

    /// Subscribes to the requests that start from now on. Each is reported when it ends.
    pub fn tail(&self) -> broadcast::Receiver<RequestRow> {
        self.0.live.subscribe()
    }

    /// Returns the request durations and the error count since startup.
    pub(super) fn requests(&self) -> Traffic {
        Traffic {
            durations: self
                .0
                .durations
                .iter()
                .map(|count| count.load(Relaxed))
                .collect(),
            errors: self.0.errors.load(Relaxed),
            ..Traffic::default()
        }
    }

    pub(super) fn begin<B>(&self, request: &mut Request<B>, is_grpc: bool) -> Observed {
        let is_wanted = self.0.builds.is_some() || self.0.live.receiver_count() > 0;
        Observed {
            activity: self.clone(),
            details: is_wanted.then(|| Details::of(request, is_grpc)).flatten(),
        }
    }
}

impl Observed {
    /// Records the message of the gRPC status.
    pub(super) fn describe(&mut self, message: &HeaderValue) {
        if let Some(details) = &mut self.details {
            details.message = Some(message.clone());
        }
    }

    pub(super) fn set_http_status(&mut self, status: StatusCode) {
        if let Some(details) = &mut self.details {
            details.http_status = Some(status);
        }
    }

    pub(super) fn add_sent(&mut self, bytes: u64) {
        if let Some(details) = &mut self.details {
            details.sent_bytes += bytes;
        }
    }

    pub(super) fn end(self, name: RequestName, code: &str, is_fault: bool, took: Duration) {
        let shared = &self.activity.0;
        shared.durations[Traffic::bucket(took)].fetch_add(1, Relaxed);
        if is_fault {
            shared.errors.fetch_add(1, Relaxed);
        }
        let Some(details) = self.details else { return };
        let mut noted = details.notes.take();
        noted.is_probe &= code == PROBE_PASSED;
        // A key-value upload is noted as dropped until it is stored, so discard that note if it was
        // rejected.
        (noted.entry).take_if(|entry| entry.outcome() == Outcome::Dropped && code == "4xx");
        if let Some(entry) = &mut noted.entry {
            entry.name = match std::mem::take(&mut entry.name) {
                name if name.is_empty() => details.detail(),
                name => printable(name),
            };
        }
        if shared.live.receiver_count() > 0 {
            // An error means that `weir tail` is no longer running.
            let _ = shared.live.send(details.row(&noted, name, code, took));
        }
        if let Some(builds) = shared.builds.as_ref().filter(|_| name.is_build_protocol()) {
            details.record(builds, noted, name, code);
        }
    }
}

impl Details {
    fn of<B>(request: &mut Request<B>, is_grpc: bool) -> Option<Box<Self>> {
        let connection = request.extensions_mut().get_mut::<Connection>()?;
        let notes = Arc::clone(connection.notes.get_or_insert_default());
        let identity = connection.identity.clone();
        let address = connection.address;
        let headers = request.headers();
        let http = || (request.uri().clone(), headers.get(USER_AGENT).cloned());
        Some(Box::new(Self {
            identity,
            address,
            notes,
            metadata: metadata::header(headers).cloned(),
            http: (!is_grpc).then(http),
            http_status: None,
            message: None,
            sent_bytes: 0,
        }))
    }

    /// Returns the message of the gRPC status, or the path of the HTTP request.
    fn detail(&self) -> String {
        let encoded = match (&self.http, &self.message) {
            (Some((uri, _)), _) => uri.path().as_bytes(),
            (None, Some(message)) => message.as_bytes(),
            (None, None) => b"",
        };
        printable(percent_decode(encoded).decode_utf8_lossy().into_owned())
    }

    fn row(&self, noted: &Noted, name: RequestName, code: &str, took: Duration) -> RequestRow {
        let address = self
            .address
            .map_or("client".into(), |address| address.to_string());
        let entry = noted.entry.as_ref();
        let outcome = entry.map(|entry| entry.outcome().as_str_name().to_lowercase());
        RequestRow {
            at: unix_now(),
            client: printable(format!("{}@{address}", self.identity)),
            instance: noted.instance.clone().map(printable),
            method: name.to_string(),
            code: code.into(),
            micros: took.as_micros() as u64,
            detail: self.detail(),
            missed: 0,
            name: entry.map(|entry| entry.name.clone()).unwrap_or_default(),
            outcome: outcome.unwrap_or_default(),
            probe: noted.is_probe,
        }
    }

    fn record(&self, builds: &BuildLog, mut noted: Noted, name: RequestName, code: &str) {
        let is_rejected = !is_success(code) && code != CANCELLED && !noted.is_probe;
        // Health checks and `weir doctor` call only this method, and must not appear as builds.
        if name.method == "GetCapabilities" && !is_rejected {
            return;
        }
        let message = metadata::message(self.metadata.as_ref());
        let metadata = Metadata::of(&message);
        let invocation = printable(metadata.invocation.to_owned());
        let address = self.address.map(|address| address.ip().to_canonical());
        let address = || {
            address
                .map(|address| address.to_string())
                .unwrap_or_default()
        };
        if let Some(entry) = &mut noted.entry {
            entry.label = label(&metadata);
        }
        let now = system_now().duration_since(UNIX_EPOCH);
        builds.record(Call {
            client: BuildClient {
                identity: self.identity.to_string(),
                address: if invocation.is_empty() {
                    address()
                } else {
                    String::new()
                },
                invocation,
            },
            at_ms: now.unwrap_or_default().as_millis() as u64,
            sent_bytes: self.sent_bytes,
            rejected: is_rejected.then(|| RejectedCalls {
                method: name.to_string(),
                code: self
                    .http_status
                    .map_or(code.into(), |code| code.to_string()),
                message: self.detail(),
                count: 1,
            }),
            noted,
            origin: &|| (address(), self.tool(&metadata)),
        });
    }

    fn tool(&self, metadata: &Metadata<'_>) -> String {
        let agent = self.http.as_ref().and_then(|(_, agent)| agent.as_ref());
        match agent.and_then(|agent| agent.to_str().ok()) {
            Some(agent) => printable(agent.to_owned()),
            // BuildStream names only its helper: " (via buildbox-casd)".
            None => match &*metadata.tool() {
                tool if tool.starts_with("(via ") => printable(tool[5..].replace(')', "")),
                tool => printable(tool.to_owned()),
            },
        }
    }
}

/// Returns a label that describes a Bazel action, such as `CppCompile //base:strings`.
fn label(metadata: &Metadata<'_>) -> String {
    match (metadata.mnemonic, metadata.target) {
        ("", "") => String::new(),
        (mnemonic, target) => printable([mnemonic, " ", target].concat()),
    }
}

/// Truncates a client's text and removes control characters, so that it cannot control a terminal.
fn printable(text: String) -> String {
    // Without an early exit, the compiler can vectorize this check.
    let is_plain = |all: bool, byte: u8| all & matches!(byte, b' '..=b'~');
    if text.len() <= TEXT_CHARACTERS && text.bytes().fold(true, is_plain) {
        return text;
    }
    let letters = text.chars().filter(|letter| !letter.is_control());
    letters.take(TEXT_CHARACTERS).collect()
}
