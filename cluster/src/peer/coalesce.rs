//! Request coalescing: small calls to one peer that begin at the same time go as one.
//!
//! A call between nodes costs far more than a small blob or a digest in it. The first call opens
//! a group, which is sent when the tasks that are ready to run have had their turn. That is at
//! once on a quiet node. The tempting alternative, to gather until the call before is answered,
//! would add a round trip between zones to most calls.
//!
//! A group fails as a whole, and is cancelled when none of its callers waits any more.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::yield_now};
use tracing::Span;

use super::trace_context;
use crate::{Error, task::spawn};

/// Most bytes of a group. From here on the bytes cost more than the call.
const GROUP_BYTES: u64 = 128 << 10;

/// One answer for each item of a call, in order.
type Responses<A> = Result<Vec<A>, Error>;

/// Open groups of calls with items `I` and answers `A`. Calls with equal keys may go as one.
pub(super) struct Coalescer<K, I, A> {
    // A blocking mutex: held to add to a group and to take it.
    open: Mutex<BTreeMap<K, Group<I, A>>>,
}

struct Group<I, A> {
    items: Vec<I>,
    bytes: u64,
    /// Each caller, with the number of its items.
    callers: Vec<(usize, oneshot::Sender<Responses<A>>)>,
}

impl<K, I, A> Default for Coalescer<K, I, A> {
    fn default() -> Self {
        let open = Mutex::default();
        Self { open }
    }
}

impl<K, I, A> Coalescer<K, I, A>
where
    K: Ord + Copy + Send + 'static,
    I: Send + 'static,
    A: Send + 'static,
{
    /// Answers items of so many `bytes`, by the `send` of this call or of another with its key.
    /// `send` has to give as many answers as it gets items.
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
        let (answer, answered) = oneshot::channel();
        match self.join(key, items, bytes, answer) {
            Joined::Alone(items) => return send(items).await,
            Joined::Later => {}
            Joined::First => {
                let this = Arc::clone(self);
                spawn(async move {
                    yield_now().await;
                    let group = this.open.lock().remove(&key);
                    if let Some(Group { items, callers, .. }) = group {
                        hand_out(send(items), callers).await;
                    }
                });
            }
        }
        let lost = |_| Err(Error::Internal("the node is stopping".into()));
        answered.await.unwrap_or_else(lost)
    }

    fn join(
        &self,
        key: K,
        items: Vec<I>,
        bytes: u64,
        answer: oneshot::Sender<Responses<A>>,
    ) -> Joined<I> {
        // A call can continue one trace only.
        if bytes > GROUP_BYTES / 2 || trace_context::is_exported(&Span::current()) {
            return Joined::Alone(items);
        }
        let mut open = self.open.lock();
        let group = open.entry(key).or_insert_with(|| Group {
            items: Vec::new(),
            bytes: 0,
            callers: Vec::new(),
        });
        if group.bytes + bytes > GROUP_BYTES {
            return Joined::Alone(items);
        }
        group.bytes += bytes;
        group.callers.push((items.len(), answer));
        group.items.extend(items);
        match group.callers.len() {
            1 => Joined::First,
            _ => Joined::Later,
        }
    }
}

/// Place of a call in its group.
enum Joined<I> {
    First,
    Later,
    /// In none; with its items.
    Alone(Vec<I>),
}

/// Gives each caller its part of the answers to a group.
async fn hand_out<A>(
    call: impl Future<Output = Responses<A>>,
    mut callers: Vec<(usize, oneshot::Sender<Responses<A>>)>,
) {
    let all_gone = join_all(callers.iter_mut().map(|(_, caller)| caller.closed()));
    let mut answers = tokio::select! {
        biased;
        _ = all_gone => return,
        answers = call => answers.map(Vec::into_iter),
    };
    for (count, caller) in callers {
        // Some may have gone.
        let _ = caller.send(match &mut answers {
            Ok(answers) => Ok(answers.take(count).collect()),
            Err(error) => Err(error.clone()),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, time::Duration};

    use futures::FutureExt;
    use tokio::time::timeout;

    use super::*;

    type Echo = Arc<Coalescer<char, u8, (u8, usize)>>;

    /// Answers each item with itself and the number of items that went with it.
    async fn echo(calls: &Echo, key: char, items: &[u8], bytes: u64) -> Responses<(u8, usize)> {
        let send = |items: Vec<u8>| async move {
            match items.contains(&0) {
                true => Err(Error::Internal("zero".into())),
                false => Ok(items.iter().map(|item| (*item, items.len())).collect()),
            }
        };
        calls.call(key, items.to_vec(), bytes, send).await
    }

    #[tokio::test]
    async fn calls_of_one_key_go_together_as_far_as_they_fit() {
        let (calls, half) = (Echo::default(), GROUP_BYTES / 2);
        let answers = join_all([
            echo(&calls, 'a', &[1, 2], half),
            echo(&calls, 'b', &[3], 1),
            echo(&calls, 'a', &[4], half),
            echo(&calls, 'a', &[5], 1),
        ]);
        let answers: Vec<_> = answers.await.into_iter().map(Result::unwrap).collect();
        let expected: [&[_]; 4] = [&[(1, 3), (2, 3)], &[(3, 1)], &[(4, 3)], &[(5, 1)]];
        assert_eq!(answers, expected);
    }

    #[tokio::test]
    async fn a_failure_reaches_its_whole_group_and_no_later_one() {
        let calls = Echo::default();
        let answers = join_all([echo(&calls, 'a', &[1], 1), echo(&calls, 'a', &[0], 1)]).await;
        assert!(answers.iter().all(Result::is_err));
        assert_eq!(echo(&calls, 'a', &[1], 1).await.unwrap(), [(1, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_lasts_as_long_as_any_of_its_callers() {
        let (calls, second) = (Echo::default(), Duration::from_secs(1));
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
