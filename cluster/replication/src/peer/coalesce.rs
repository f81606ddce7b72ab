//! Request coalescing: concurrent small calls to one peer are sent as a single call.
//!
//! A call between nodes costs far more than the small blob or digest in it. The first call opens a
//! group, which is sent once the currently runnable tasks have run. On a quiet node that is
//! immediate. While several callers are waiting for responses from the same peer, the group stays
//! open until those arrive, it is full, or [`GATHER_TIMEOUT`] has passed. Without that timeout,
//! most calls to a distant zone would take an extra round trip.
//!
//! A group fails as a whole, and is cancelled once none of its callers is waiting.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::yield_now, time::timeout};
use tracing::Span;
use weir_core::{Error, task::spawn};

use super::trace_context;

/// Maximum number of bytes in a group. Above this size, the bytes cost more than the call itself.
pub(super) const GROUP_BYTES: u64 = 128 << 10;
/// Number of callers in flight at which the next group waits for more calls before it is sent.
const BUSY_CALLERS: usize = 2;
/// Maximum time that a group waits for more calls. The timer's resolution may add another
/// millisecond.
const GATHER_TIMEOUT: Duration = Duration::from_millis(1);

/// One response for each item of a call, in order.
type Responses<A> = Result<Vec<A>, Error>;

/// Merges calls with items of type `I` and responses of type `A` into groups. Only calls with equal
/// keys are merged.
pub(super) struct Coalescer<K, I, A> {
    // A blocking mutex: held to add to a group and to take it.
    lanes: Mutex<BTreeMap<K, Lane<I, A>>>,
}

/// The groups for one key. A lane only exists while it has groups that are waiting or in flight.
struct Lane<I, A> {
    /// The unsent groups, by number. Only the last one accepts more calls.
    waiting: BTreeMap<u64, Group<I, A>>,
    opened: u64,
    callers_in_flight: usize,
}

struct Group<I, A> {
    items: Vec<I>,
    bytes: u64,
    /// Each caller's number of items, and the channel for its responses.
    callers: Vec<(usize, oneshot::Sender<Responses<A>>)>,
    /// Dropping this sender ends the group's wait for more calls, so that it is sent.
    gathering: Option<oneshot::Sender<()>>,
}

impl<K, I, A> Default for Coalescer<K, I, A> {
    fn default() -> Self {
        let lanes = Mutex::default();
        Self { lanes }
    }
}

impl<K, I, A> Coalescer<K, I, A>
where
    K: Ord + Copy + Send + 'static,
    I: Send + 'static,
    A: Send + 'static,
{
    /// Sends `items`, whose total size is `bytes`, and returns their responses. They are sent with
    /// the `send` of this call or of another with the same key. `send` must return one response per
    /// item.
    pub(super) async fn call<F>(
        self: &Arc<Self>,
        key: K,
        items: Vec<I>,
        bytes: u64,
        send: impl FnOnce(Vec<I>) -> F + Send + 'static,
    ) -> Responses<A>
    where
        F: Future<Output = Responses<A>> + Send,
    {
        // Large calls are sent alone. So are traced calls, because a call can only continue one
        // trace.
        if bytes > GROUP_BYTES / 2 || trace_context::is_exported(&Span::current()) {
            return send(items).await;
        }
        let (response, receiver) = oneshot::channel();
        if let Some((number, gathered)) = self.join(key, items, bytes, response) {
            let this = Arc::clone(self);
            spawn(async move {
                let _ = timeout(GATHER_TIMEOUT, gathered).await;
                yield_now().await;
                if let Some(Group { items, callers, .. }) = this.take(key, number) {
                    let _in_flight = InFlight {
                        coalescer: &this,
                        key,
                        callers: callers.len(),
                    };
                    distribute(send(items), callers).await;
                }
            });
        }
        let lost = |_| Err(Error::Internal("the node is stopping".into()));
        receiver.await.unwrap_or_else(lost)
    }

    /// Adds a call to the open group, or opens a new one. For a new group, returns its number and a
    /// channel that closes when it should be sent.
    fn join(
        &self,
        key: K,
        items: Vec<I>,
        bytes: u64,
        responder: oneshot::Sender<Responses<A>>,
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        let caller = (items.len(), responder);
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(key).or_insert_with(|| Lane {
            waiting: BTreeMap::new(),
            opened: 0,
            callers_in_flight: 0,
        });
        if let Some(group) = lane.waiting.values_mut().next_back() {
            if group.bytes + bytes <= GROUP_BYTES {
                group.bytes += bytes;
                group.callers.push(caller);
                group.items.extend(items);
                return None;
            }
            group.gathering = None;
        }
        let (gathering, gathered) = oneshot::channel();
        let group = Group {
            items,
            bytes,
            callers: vec![caller],
            gathering: (lane.callers_in_flight >= BUSY_CALLERS).then_some(gathering),
        };
        lane.opened += 1;
        lane.waiting.insert(lane.opened, group);
        Some((lane.opened, gathered))
    }

    /// Closes a group, and counts its callers as in flight.
    fn take(&self, key: K, number: u64) -> Option<Group<I, A>> {
        let mut lanes = self.lanes.lock();
        let lane = lanes.get_mut(&key)?;
        let group = lane.waiting.remove(&number)?;
        lane.callers_in_flight += group.callers.len();
        Some(group)
    }
}

/// A guard that counts the callers of a sent group as in flight until it is dropped.
struct InFlight<'a, K: Ord, I, A> {
    coalescer: &'a Coalescer<K, I, A>,
    key: K,
    callers: usize,
}

impl<K: Ord, I, A> Drop for InFlight<'_, K, I, A> {
    fn drop(&mut self) {
        let mut lanes = self.coalescer.lanes.lock();
        let Some(lane) = lanes.get_mut(&self.key) else {
            return;
        };
        lane.callers_in_flight -= self.callers;
        if lane.callers_in_flight >= BUSY_CALLERS {
            return;
        }
        if let Some(group) = lane.waiting.values_mut().next_back() {
            group.gathering = None;
        } else if lane.callers_in_flight == 0 {
            lanes.remove(&self.key);
        }
    }
}

/// Awaits a group's call, and gives each caller its share of the responses.
async fn distribute<A>(
    call: impl Future<Output = Responses<A>>,
    mut callers: Vec<(usize, oneshot::Sender<Responses<A>>)>,
) {
    let all_cancelled = join_all(callers.iter_mut().map(|(_, caller)| caller.closed()));
    let mut responses = tokio::select! {
        biased;
        _ = all_cancelled => return,
        responses = call => responses.map(Vec::into_iter),
    };
    for (count, caller) in callers {
        // Some callers may have been cancelled.
        let _ = caller.send(match &mut responses {
            Ok(responses) => Ok(responses.take(count).collect()),
            Err(error) => Err(error.clone()),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt;
    use tokio::time::{Instant, sleep};

    use super::*;

    type Echo = Arc<Coalescer<char, u8, (u8, usize)>>;

    /// Makes a call whose response to each item is the item itself and the size of its group.
    async fn echo(calls: &Echo, key: char, items: &[u8], bytes: u64) -> Responses<(u8, usize)> {
        let send = |items: Vec<u8>| async move {
            if items.contains(&0) {
                Err(Error::Internal("zero".into()))
            } else {
                Ok(items.iter().map(|item| (*item, items.len())).collect())
            }
        };
        calls.call(key, items.to_vec(), bytes, send).await
    }

    #[tokio::test]
    async fn calls_of_one_key_go_together_as_far_as_they_fit() {
        let calls = Echo::default();
        let half = GROUP_BYTES / 2;
        let responses = join_all([
            echo(&calls, 'a', &[1, 2], half),
            echo(&calls, 'b', &[3], 1),
            echo(&calls, 'a', &[4], half),
            echo(&calls, 'a', &[5], 1),
            echo(&calls, 'a', &[6], 1),
        ]);
        let responses: Vec<_> = responses.await.into_iter().map(Result::unwrap).collect();
        let expected: [&[_]; 5] = [
            &[(1, 3), (2, 3)],
            &[(3, 1)],
            &[(4, 3)],
            &[(5, 2)],
            &[(6, 2)],
        ];
        assert_eq!(responses, expected);
    }

    /// Lets the other tasks run while the paused clock stands still.
    async fn run_others() {
        for _ in 0..10 {
            yield_now().await;
        }
    }

    /// Sends a group with `callers` callers, which stays in flight until the returned handle is
    /// aborted.
    async fn occupy(calls: &Echo, callers: usize) -> tokio::task::JoinHandle<()> {
        let calls = Arc::clone(calls);
        let occupying = spawn(async move {
            join_all((0..callers).map(|_| calls.call('a', vec![1], 1, |_| pending()))).await;
        });
        run_others().await;
        occupying
    }

    #[tokio::test(start_paused = true)]
    async fn calls_are_gathered_only_while_several_are_in_flight() {
        for (in_flight, group) in [(BUSY_CALLERS - 1, 1), (BUSY_CALLERS, 2)] {
            let calls = Echo::default();
            let started = Instant::now();
            let occupying = occupy(&calls, in_flight).await;
            let later = async {
                run_others().await;
                let end = async {
                    run_others().await;
                    occupying.abort();
                };
                tokio::join!(echo(&calls, 'a', &[3], 1), end).0
            };
            let (first, second) = tokio::join!(echo(&calls, 'a', &[2], 1), later);
            assert_eq!(
                [first.unwrap(), second.unwrap()],
                [[(2, group)], [(3, group)]]
            );
            assert_eq!(Instant::now(), started, "it waited for the timer");
            sleep(GATHER_TIMEOUT).await;
            assert!(calls.lanes.lock().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_does_not_wait_for_a_slow_response() {
        let calls = Echo::default();
        let _occupying = occupy(&calls, BUSY_CALLERS).await;
        let response = timeout(5 * GATHER_TIMEOUT, echo(&calls, 'a', &[2], 1)).await;
        assert_eq!(response.unwrap().unwrap(), [(2, 1)]);
    }

    #[tokio::test]
    async fn a_failure_reaches_its_whole_group_and_no_later_one() {
        let calls = Echo::default();
        let responses = join_all([echo(&calls, 'a', &[1], 1), echo(&calls, 'a', &[0], 1)]).await;
        assert!(responses.iter().all(Result::is_err));
        assert_eq!(echo(&calls, 'a', &[1], 1).await.unwrap(), [(1, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_lasts_as_long_as_any_of_its_callers() {
        let calls = Echo::default();
        let second = Duration::from_secs(1);
        assert!(echo(&calls, 'a', &[1], 1).now_or_never().is_none());
        assert_eq!(echo(&calls, 'a', &[2], 1).await.unwrap(), [(2, 2)]);

        let (held, dropped) = oneshot::channel::<()>();
        let hanging = calls.call('a', vec![1], 1, |_| async move {
            let _held = held;
            pending().await
        });
        assert!(timeout(second, hanging).await.is_err());
        assert!(timeout(second, dropped).await.is_ok(), "it is still sent");
    }
}
