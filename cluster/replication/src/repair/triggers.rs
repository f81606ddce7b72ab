//! Triggers of a repair round before its interval is over: new views, offers, notes
//! and requests.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, sleep_until},
};
use weir_core::{Digest, Epoch, NodeId, Slot};
use weir_state::placement::view::View;

/// Time for which notes are gathered before a round.
const GATHER: Duration = Duration::from_secs(1);

/// Everything that can start a round.
pub(super) struct Triggers {
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) offers: mpsc::Receiver<Digest>,
    /// Slots in which this node was seen to lack something.
    pub(super) lacking: mpsc::Receiver<Slot>,
    pub(super) woken: Arc<Notify>,
    /// Key of the view that the last round used.
    last_view: Option<ViewKey>,
}

/// Reasons for a round.
#[derive(Default)]
pub(super) struct Wakeup {
    /// Slots in which this node is known to lack something.
    pub(super) urgent: BTreeSet<Slot>,
    /// `true` if a full round was requested.
    pub(super) woken: bool,
}

/// The parts of a view that matter to repair. Addresses and the marks of others are
/// no reason for a round: after an epoch begins they come one after the other.
#[derive(PartialEq)]
struct ViewKey {
    epoch: Epoch,
    /// Number of live epochs: when older ones retire, what was kept for them can
    /// go.
    alive: usize,
    members: BTreeSet<NodeId>,
}

impl Triggers {
    pub(super) fn new(
        view: watch::Receiver<Arc<View>>,
        offers: mpsc::Receiver<Digest>,
        lacking: mpsc::Receiver<Slot>,
        woken: Arc<Notify>,
    ) -> Self {
        Self {
            view,
            offers,
            lacking,
            woken,
            last_view: None,
        }
    }

    /// The view for the next round.
    pub(super) fn current_view(&mut self) -> Arc<View> {
        let view = self.view.borrow_and_update().clone();
        self.last_view = Some(view_key(&view));
        view
    }

    /// Waits for a reason for the next round, at most so long. `None` when the
    /// view's sender is gone: the node stops.
    pub(super) async fn wait(&mut self, patience: Duration) -> Option<Wakeup> {
        let mut until = Instant::now() + patience;
        let mut wakeup = Wakeup::default();
        let (mut offers_open, mut lacking_open) = (true, true);
        loop {
            let soon = Instant::now() + GATHER;
            tokio::select! {
                () = sleep_until(until) => return Some(wakeup),
                () = self.woken.notified() => {
                    wakeup.woken = true;
                    return Some(wakeup);
                }
                changed = self.view.changed() => {
                    changed.ok()?;
                    let now = view_key(&self.view.borrow_and_update());
                    if self.last_view.as_ref() != Some(&now) {
                        return Some(wakeup);
                    }
                }
                offer = self.offers.recv(), if offers_open => match offer {
                    Some(digest) => {
                        until = until.min(soon);
                        wakeup.urgent.insert(digest.slot());
                    }
                    None => offers_open = false,
                },
                slot = self.lacking.recv(), if lacking_open => match slot {
                    Some(slot) => {
                        until = until.min(soon);
                        wakeup.urgent.insert(slot);
                    }
                    None => lacking_open = false,
                },
            }
        }
    }
}

fn view_key(view: &View) -> ViewKey {
    ViewKey {
        epoch: view.epoch(),
        alive: view.placements().len(),
        members: view.state().members.keys().copied().collect(),
    }
}
