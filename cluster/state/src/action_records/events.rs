//! Memory of what became of action results, so that a node can say why one is missing.
//!
//! Nothing depends on it: it is short, and gone with the process.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use weir_core::{memory, types::key::ActionKey};

/// Most events that a node remembers: some 6 MB.
const REMEMBERED: usize = 100_000;

/// The latest events on one node. Clones share them.
#[derive(Clone, Default)]
pub struct ResultEvents {
    /// A blocking mutex: held to add one or to go through them.
    latest: Arc<Mutex<VecDeque<(ActionKey, ResultEvent)>>>,
}

/// Eviction of a result, or refusal to store it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResultEvent {
    /// Unix second.
    pub at: u64,
    /// Identity of a client that had no right to store it; none if it was evicted.
    pub refused: Option<String>,
}

impl ResultEvents {
    pub fn add(&self, action: ActionKey, event: ResultEvent) {
        let mut latest = self.latest.lock();
        if latest.len() >= memory::scaled(REMEMBERED) {
            latest.pop_front();
        }
        latest.push_back((action, event));
    }

    /// The events of an action, oldest first.
    #[must_use]
    pub fn of(&self, action: ActionKey) -> Vec<ResultEvent> {
        let latest = self.latest.lock();
        let of_it = latest.iter().filter(|(key, _)| *key == action);
        of_it.map(|(_, event)| event.clone()).collect()
    }
}
