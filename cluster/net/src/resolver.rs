//! Name lookups for connections between nodes, which must survive slow or failing DNS.
//!
//! A name is resolved again for each new connection, since a node may restart with a different
//! address. The lookup runs in its own task, which is shared between callers and continues if they
//! time out. Until it succeeds, the last known addresses are used.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use weir_core::task::spawn;

use crate::dial;

/// Time that callers wait for the first lookup of a name. The system's resolver tries its second
/// name server after 5 s.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(6);

/// Time that callers wait for a repeated lookup before they use the previous result.
const REFRESH_WAIT: Duration = Duration::from_millis(250);

/// Maximum number of cached names, which is many times the size of the largest cluster.
const MAX_NAMES: usize = 4_096;

type Lookup = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;

/// A name resolver that falls back to the last known addresses when DNS is slow or failing.
pub struct Resolver {
    lookup: Box<Lookup>,
    // A blocking mutex: held for map operations only.
    names: Mutex<HashMap<String, LookupState>>,
}

/// The state of the most recent lookup of one name.
#[derive(Clone)]
struct LookupState {
    /// The last known addresses, or the reason why there are none. The channel is closed once the
    /// lookup has finished.
    outcome: watch::Receiver<Result<Vec<SocketAddr>, String>>,
    wait_until: Instant,
}

impl Resolver {
    /// Creates a resolver that uses the operating system's name resolution.
    pub fn system() -> Arc<Self> {
        Self::new(|address| dial::resolve(address).boxed())
    }

    pub fn new(
        lookup: impl Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>
        + Send
        + Sync
        + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            lookup: Box::new(lookup),
            names: Mutex::default(),
        })
    }

    /// Resolves `host:port` to at least one address.
    pub async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, String> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let mut name = self.join_or_start(address);
        let ended = async { while name.outcome.changed().await.is_ok() {} };
        // On a timeout, the previous result is used.
        let _ = timeout_at(name.wait_until, ended).await;
        name.outcome.borrow().clone()
    }

    fn join_or_start(&self, address: &str) -> LookupState {
        let mut names = self.names.lock();
        let (previous, wait) = match names.get(address) {
            Some(running) if running.outcome.has_changed().is_ok() => return running.clone(),
            Some(ended) => (ended.outcome.borrow().clone(), REFRESH_WAIT),
            None => {
                let pending = "the DNS lookup has not finished".to_owned();
                (Err(pending), FIRST_LOOKUP_WAIT)
            }
        };
        let (sender, outcome) = watch::channel(previous);
        let lookup = (self.lookup)(address.to_owned());
        spawn(async move {
            let found = lookup.await.map_err(|error| error.to_string());
            if found.is_ok() || sender.borrow().is_err() {
                drop(sender.send_replace(found));
            }
        });
        if names.len() >= MAX_NAMES {
            names.clear();
        }
        let name = LookupState {
            outcome,
            wait_until: Instant::now() + wait,
        };
        names.insert(address.to_owned(), name.clone());
        name
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use tokio::time::sleep;

    use super::*;

    const NAME: &str = "node.test:8981";

    fn host(number: u8) -> Vec<SocketAddr> {
        vec![([192, 0, 2, number], 8981).into()]
    }

    /// Creates a resolver whose lookups follow a script. Each entry gives the duration in seconds
    /// and the host found, or `None` for a failure. Further lookups panic.
    fn scripted<const N: usize>(script: [(u64, Option<u8>); N]) -> Arc<Resolver> {
        let script = Mutex::new(VecDeque::from(script));
        Resolver::new(move |_| {
            let (seconds, found) = script.lock().pop_front().expect("a lookup too many");
            async move {
                sleep(Duration::from_secs(seconds)).await;
                found.map(host).ok_or_else(|| io::Error::other("SERVFAIL"))
            }
            .boxed()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_one_slow_lookup() {
        let resolver = scripted([(5, Some(1))]);
        let found = tokio::join!(resolver.resolve(NAME), resolver.resolve(NAME));
        assert_eq!(found, (Ok(host(1)), Ok(host(1))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_that_outlasts_its_callers_serves_later_ones() {
        let resolver = scripted([(20, Some(1)), (20, None)]);
        for _ in 0..3 {
            let error = resolver.resolve(NAME).await.unwrap_err();
            assert!(error.contains("DNS"), "{error}");
        }
        sleep(Duration::from_secs(20)).await;
        assert_eq!(resolver.resolve(NAME).await, Ok(host(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_good_address_is_kept_until_a_lookup_finds_another() {
        let resolver = scripted([(0, None), (0, Some(1)), (0, None), (0, Some(2)), (9, None)]);
        assert_eq!(resolver.resolve(NAME).await, Err("SERVFAIL".into()));
        for expected in [1, 1, 2, 2] {
            assert_eq!(resolver.resolve(NAME).await, Ok(host(expected)));
        }
    }
}
