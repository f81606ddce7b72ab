//! Deduplicates concurrent work by key, so that equal requests share one execution (a flight).

use std::{collections::HashMap, hash::Hash, ops::Deref, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;

type Table<K, V> = Arc<Mutex<HashMap<K, watch::Receiver<V>>>>;

/// Table of running flights, at most one per key. The leader of a flight publishes a value, which
/// any number of followers watch.
pub(super) struct SingleFlight<K, V>(Table<K, V>);

/// The sending side of a flight. Dropping it ends the flight; followers keep its last value.
pub(super) struct Leader<K: Hash + Eq, V> {
    table: Table<K, V>,
    key: K,
    sender: watch::Sender<V>,
}

impl<K, V> Default for SingleFlight<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Hash + Eq + Clone, V> SingleFlight<K, V> {
    pub(super) fn len(&self) -> usize {
        self.0.lock().len()
    }

    pub(super) fn join(&self, key: &K) -> Option<watch::Receiver<V>> {
        self.0.lock().get(key).cloned()
    }

    /// Joins the flight of a key, or starts one with this value and also returns its leader.
    pub(super) fn join_or_lead(
        &self,
        key: K,
        value: V,
    ) -> (watch::Receiver<V>, Option<Leader<K, V>>) {
        let mut table = self.0.lock();
        if let Some(flight) = table.get(&key) {
            return (flight.clone(), None);
        }
        let (sender, flight) = watch::channel(value);
        table.insert(key.clone(), flight.clone());
        let table = Arc::clone(&self.0);
        (flight, Some(Leader { table, key, sender }))
    }
}

impl<K: Hash + Eq, V> Leader<K, V> {
    /// Ends the flight, and only then publishes its last value, so that a follower's next request
    /// cannot join it again.
    pub(super) fn finish(self, value: V) {
        let sender = self.sender.clone();
        drop(self);
        sender.send_replace(value);
    }
}

impl<K: Hash + Eq, V> Deref for Leader<K, V> {
    type Target = watch::Sender<V>;

    fn deref(&self) -> &Self::Target {
        &self.sender
    }
}

impl<K: Hash + Eq, V> Drop for Leader<K, V> {
    fn drop(&mut self) {
        self.table.lock().remove(&self.key);
    }
}

/// Waits until `read` returns `Some` for the value of a flight. Returns `None` if the flight ends
/// first.
pub(super) async fn wait_for<V, T>(
    flight: &mut watch::Receiver<V>,
    read: impl Fn(&V) -> Option<T>,
) -> Option<T> {
    let value = flight.wait_for(|value| read(value).is_some()).await.ok()?;
    read(&value)
}
