//! Keys that a node fetches from the URL at which their issuer publishes them.
//!
//! Each node fetches the keys independently: at startup, periodically, and when a token refers to
//! an unknown key. Invariants:
//!
//! - only a valid key set replaces the current one, and the latest set is saved on disk for the
//!   next start;
//! - a request with a known key never waits for the issuer;
//! - whatever callers send, they cause at most one fetch per [`MIN_ON_DEMAND_INTERVAL`].

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use arc_swap::ArcSwap;
use rustls::pki_types::CertificateDer;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use weir_core::{
    background::{self, Task},
    task::{spawn, spawn_blocking},
    text_file,
};

use super::keys::{ExpectedClaims, Key};
use crate::{
    access::{
        ISSUER_KEYS_TASK,
        https::{self, SecureUrl},
        token_hash,
    },
    tls::authority::{self, PUBLIC},
};

/// The interval between periodic fetches. A withdrawn key is still accepted for up to this long.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

/// The interval before the next periodic fetch after a failed one.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum interval between fetches triggered by unknown key ids, which any caller can send.
pub(super) const MIN_ON_DEMAND_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of keys in a key set. A token without a key id is verified against each of them.
const MAX_KEYS: usize = 100;

/// The settings of a `[[jwt]]` entry that determine which keys are fetched and how tokens are
/// validated.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct KeySource {
    pub(super) url: SecureUrl,
    pub(super) cas: Vec<CertificateDer<'static>>,
    pub(super) expected: ExpectedClaims,
}

/// The current public keys of one issuer, refreshed from its URL. See the [module](self).
#[derive(Debug)]
pub(super) struct FetchedKeys {
    pub(super) source: KeySource,
    keys: ArcSwap<Vec<Key>>,
    /// This lock is held during a fetch, so that only one runs at a time and other callers can wait
    /// for it.
    state: Arc<Mutex<State>>,
}

#[derive(Default, Debug)]
struct State {
    /// The path of the key set's copy on disk. `saved` holds the content of that file.
    file: Option<PathBuf>,
    saved: String,
    /// The time at which the last fetch triggered by an unknown key finished.
    last_on_demand_fetch: Option<Instant>,
}

impl KeySource {
    /// Downloads the key set. Returns its JSON text and the parsed keys.
    pub(super) async fn fetch(&self) -> anyhow::Result<(String, Vec<Key>)> {
        let fetch = async {
            let json = text_file::decode(&self.url.get(&self.cas, None).await?)?;
            let keys = self.expected.keys(&json);
            let keys = keys.map_err(|fault| anyhow!("the response {fault}"))?;
            ensure!(
                keys.len() <= MAX_KEYS,
                "the response has more than {MAX_KEYS} keys"
            );
            Ok((json, keys))
        };
        fetch
            .await
            .with_context(|| format!("cannot fetch keys from {}", self.url))
    }
}

impl FetchedKeys {
    /// Creates an empty key set without making a request.
    pub(super) fn new(source: KeySource) -> Arc<Self> {
        Arc::new(Self {
            source,
            keys: ArcSwap::default(),
            state: Arc::default(),
        })
    }

    pub(super) fn current(&self) -> Arc<Vec<Key>> {
        self.keys.load_full()
    }

    pub(super) fn has(&self, id: Option<&str>) -> bool {
        self.keys.load().iter().any(|key| key.matches_id(id))
    }

    /// Loads the saved keys from the directory `cache`, then refreshes them in the background until
    /// this value is dropped.
    pub(super) fn follow(self: &Arc<Self>, cache: Option<&Path>) {
        // Take the lock before any request can see the keys, so that the first request waits for
        // the saved keys to load.
        let Ok(mut state) = Arc::clone(&self.state).try_lock_owned() else {
            return;
        };
        let name = token_hash(&self.source.url.with_query());
        state.file = cache.map(|cache| cache.join(format!("{name}.json")));
        let this = Arc::clone(self);
        background::spawn(ISSUER_KEYS_TASK, |task| async move {
            this.load(&mut state).await;
            let weak = Arc::downgrade(&this);
            drop((state, this));
            refresh_periodically(weak, task).await;
        });
    }

    /// Fetches the key set if the key `id` is missing and the rate limit allows it, or waits for a
    /// fetch that is in progress.
    pub(super) async fn fetch_if_missing(self: Arc<Self>, id: Option<String>) {
        let look = async {
            let mut state = Arc::clone(&self.state).lock_owned().await;
            let is_due = state
                .last_on_demand_fetch
                .is_none_or(|at| at.elapsed() >= MIN_ON_DEMAND_INTERVAL);
            if is_due && !self.has(id.as_deref()) {
                // Fetch in a separate task, so that a caller cannot cancel the fetch or evade the
                // rate limit by disconnecting.
                let fetch = spawn(async move {
                    // `refresh` logs the error, and the periodic fetch reports persistent failures.
                    let _ = self.refresh(&mut state).await;
                    state.last_on_demand_fetch = Some(Instant::now());
                });
                drop(fetch.await);
            }
        };
        drop(timeout(https::TIMEOUT, look).await);
    }

    async fn load(&self, state: &mut State) {
        let Some(file) = state.file.clone() else {
            return;
        };
        // A copy that is missing or damaged is replaced by the next fetch.
        if let Ok(Ok(json)) = spawn_blocking(move || text_file::read(&file)).await
            && let Ok(keys) = self.source.expected.keys(&json)
        {
            self.keys.store(Arc::new(keys));
            state.saved = json;
        }
    }

    async fn refresh(&self, state: &mut State) -> Result<(), String> {
        let (json, keys) = match self.source.fetch().await {
            Ok(fetched) => fetched,
            Err(error) => {
                let kept_keys = self.keys.load().len();
                let error = format!("{error:#}");
                tracing::warn!(?error, kept_keys, "cannot refresh the keys of an issuer");
                return Err(error);
            }
        };
        let count = keys.len();
        self.keys.store(Arc::new(keys));
        if json != state.saved {
            tracing::info!(url = %self.source.url, keys = count, "fetched the keys of an issuer");
            match save(state.file.clone(), json.clone()).await {
                Ok(()) => state.saved = json,
                Err(error) => tracing::warn!("cannot save the keys for the next start: {error:#}"),
            }
        }
        Ok(())
    }
}

async fn refresh_periodically(keys: Weak<FetchedKeys>, task: Task) {
    while let Some(keys) = keys.upgrade() {
        let refresh = async { keys.refresh(&mut *keys.state.lock().await).await };
        let has_succeeded = task.run(refresh).await.is_ok();
        drop(keys);
        sleep(if has_succeeded {
            REFRESH_INTERVAL
        } else {
            RETRY_INTERVAL
        })
        .await;
    }
}

async fn save(file: Option<PathBuf>, json: String) -> anyhow::Result<()> {
    let Some(file) = file else {
        return Ok(());
    };
    spawn_blocking(move || {
        file.parent().map(fs::create_dir_all).transpose()?;
        authority::write(&file, &json, PUBLIC)
    })
    .await?
}
