//! A log of recent evictions and rejections of action results, so that a node can explain a cache
//! miss.
//!
//! The log is only diagnostic: it is bounded, and lost on restart.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use weir_core::{memory, types::key::ActionKey};

/// Maximum number of events that a node retains, which takes about 6 MB.
const MAX_EVENTS: usize = 100_000;

/// The most recent action result events on one node. Clones share the log.
#[derive(Clone, Default)]
pub struct ResultEvents {
    /// The events, oldest first. The blocking mutex is held only to append or scan.
    latest: Arc<Mutex<VecDeque<(ActionKey, ResultEvent)>>>,
}

/// The eviction of an action result, or a rejected attempt to store one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResultEvent {
    /// Time of the event, in Unix seconds.
    pub at: u64,
    /// Identity of the client that was not permitted to store the result, or `None` for an
    /// eviction.
    pub refused: Option<String>,
}

impl ResultEvents {
    pub fn add(&self, action: ActionKey, event: ResultEvent) {
        let mut latest = self.latest.lock();
        if latest.len() >= memory::scaled(MAX_EVENTS) {
            latest.pop_front();
        }
        latest.push_back((action, event));
    }

    /// Returns the events of an action, oldest first.
    #[must_use]
    pub fn of(&self, action: ActionKey) -> Vec<ResultEvent> {
        let latest = self.latest.lock();
        let of_it = latest.iter().filter(|(key, _)| *key == action);
        of_it.map(|(_, event)| event.clone()).collect()
    }
}
