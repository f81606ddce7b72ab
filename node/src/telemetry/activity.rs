//! Activity of clients: the counters behind the dashboard, and live requests for `weir tail`.
//!
//! While nobody tails, a request costs one counter and one look at a number.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use http::Request;
use tokio::sync::broadcast;
use weir_cluster::peer::Traffic;
use weir_proto::cluster::RequestRow;

use super::request_names::RequestName;
use crate::{clock::unix_now, listen::caller::Connection};

/// Requests that wait for a slow reader. It misses further ones: no client waits for it.
const BACKLOG: usize = 1_024;

/// Longest path or message that is passed on.
const DETAIL_CHARACTERS: usize = 300;

/// The requests of clients on one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Activity(Arc<ActivityState>);

#[derive(Debug)]
struct ActivityState {
    durations: [AtomicU64; Traffic::BUCKETS],
    errors: AtomicU64,
    live: broadcast::Sender<RequestRow>,
}

/// A request of a client that is under way.
pub(super) struct Observed {
    activity: Activity,
    /// None if nobody tailed when it began.
    tailed: Option<Box<Tailed>>,
}

struct Tailed {
    client: String,
    instance: Arc<OnceLock<String>>,
    detail: String,
}

impl Default for Activity {
    fn default() -> Self {
        Self(Arc::new(ActivityState {
            durations: Default::default(),
            errors: AtomicU64::default(),
            live: broadcast::Sender::new(BACKLOG),
        }))
    }
}

impl Activity {
    /// The requests that begin from now on, each at its end.
    pub(crate) fn tail(&self) -> broadcast::Receiver<RequestRow> {
        self.0.live.subscribe()
    }

    /// Requests and errors since the start.
    pub(super) fn requests(&self) -> Traffic {
        Traffic {
            durations: self.0.durations.each_ref().map(|count| count.load(Relaxed)),
            errors: self.0.errors.load(Relaxed),
            ..Traffic::default()
        }
    }

    pub(super) fn begin<B>(&self, request: &mut Request<B>) -> Observed {
        let mut tailed = None;
        if self.0.live.receiver_count() > 0
            && let Some(connection) = request.extensions_mut().get_mut::<Connection>()
        {
            tailed = Some(Box::new(Tailed {
                client: connection.to_string(),
                instance: Arc::clone(connection.named_instance.get_or_insert_default()),
                detail: String::new(),
            }));
        }
        let activity = self.clone();
        Observed { activity, tailed }
    }
}

impl Observed {
    /// Notes the path of the request or the message of its status, both percent-encoded.
    /// Control characters are left out: a client must not steer an operator's terminal.
    pub(super) fn describe(&mut self, encoded: &[u8]) {
        if let Some(tailed) = &mut self.tailed {
            let text = percent_encoding::percent_decode(encoded).decode_utf8_lossy();
            tailed.detail = printable(&text);
        }
    }

    pub(super) fn end(self, name: RequestName, code: &str, is_fault: bool, took: Duration) {
        let shared = &self.activity.0;
        shared.durations[Traffic::bucket(took)].fetch_add(1, Relaxed);
        if is_fault {
            shared.errors.fetch_add(1, Relaxed);
        }
        if let Some(tailed) = self.tailed {
            // An error means that nobody tails any more.
            let _ = shared.live.send(RequestRow {
                at: unix_now(),
                client: printable(&tailed.client),
                instance: tailed.instance.get().map(|name| printable(name)),
                method: format!("{}/{}", name.service, name.method),
                code: code.into(),
                micros: took.as_micros() as u64,
                detail: tailed.detail,
                missed: 0,
            });
        }
    }
}

fn printable(text: &str) -> String {
    let letters = text.chars().filter(|letter| !letter.is_control());
    letters.take(DETAIL_CHARACTERS).collect()
}
