//! Sends further entries to a node while earlier ones are still on their way.
//!
//! Each message takes all entries that are waiting, so one message at a time is cheapest while
//! responses come quickly. Between distant zones, an entry would then wait for up to a round trip
//! before it is even sent, and so would its commit. So once a message has been in flight for
//! [`INTERVAL`], the next one follows it.
//!
//! Each message is a call of its own, and can overtake an earlier one. The node then reports a
//! conflict for entries that it is about to receive. openraft would conclude that the node has lost
//! them, so only the conflict of a message that was sent alone is passed on.

use std::time::Duration;

use futures::{
    Stream, StreamExt,
    stream::{Fuse, FuturesOrdered, unfold},
};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::{Instant, sleep_until};

use super::{
    pacing::{is_catching_up, last_log_id},
    peer::RpcError,
};
use crate::types::TypeConfig;

/// Minimum time between two messages that are in flight together.
const INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of messages in flight, which covers a round trip of 80 ms.
const MAX_MESSAGES: usize = 16;

type Request = AppendEntriesRequest<TypeConfig>;
type Response = Result<AppendResult<TypeConfig>, RpcError>;

/// What the stream does after a response.
enum Next {
    Continue(Response),
    /// openraft starts a new stream after the last entry that was acknowledged.
    End(Option<Response>),
}

/// Sends the requests, and returns their responses in the same order. The stream ends with the
/// first request that is not acknowledged completely. Messages overlap only while `may_overlap`
/// returns `true`.
pub(super) fn responses<F: Future<Output = Response>>(
    requests: impl Stream<Item = Request> + Unpin,
    may_overlap: impl Fn() -> bool,
    send: impl Fn(Request) -> F,
) -> impl Stream<Item = Response> {
    let pipeline = Pipeline {
        requests: requests.fuse(),
        in_flight: FuturesOrdered::new(),
        next_overlap: None,
        may_overlap,
        send: move |request: Request, is_alone: bool| {
            let last = last_log_id(&request);
            let call = send(request);
            async move {
                match call.await {
                    Ok(Ok(matched)) if matched == last => Next::Continue(Ok(Ok(matched))),
                    // A higher vote is reported again to the next message.
                    Ok(Err(_)) if !is_alone => Next::End(None),
                    response => Next::End(Some(response)),
                }
            }
        },
    };
    unfold(Some(pipeline), |pipeline| async {
        let mut pipeline = pipeline?;
        match pipeline.next().await {
            Next::Continue(response) => Some((response, Some(pipeline))),
            Next::End(response) => Some((response?, None)),
        }
    })
}

struct Pipeline<R, O, S, F: Future> {
    requests: Fuse<R>,
    in_flight: FuturesOrdered<F>,
    /// The time from which a message may follow those in flight, if it may at all.
    next_overlap: Option<Instant>,
    may_overlap: O,
    send: S,
}

impl<R, O, S, F> Pipeline<R, O, S, F>
where
    R: Stream<Item = Request> + Unpin,
    O: Fn() -> bool,
    S: Fn(Request, bool) -> F,
    F: Future<Output = Next>,
{
    /// Sends requests until the oldest one has its response.
    async fn next(&mut self) -> Next {
        loop {
            let running = self.in_flight.len();
            let overlap = self.next_overlap.filter(|_| running > 0);
            let has_room = running == 0 || (overlap.is_some() && running < MAX_MESSAGES);
            let has_requests = !self.requests.is_done();
            let request = async {
                if let Some(time) = overlap {
                    sleep_until(time).await;
                }
                self.requests.next().await
            };
            let request = tokio::select! {
                biased;
                Some(next) = self.in_flight.next() => return next,
                request = request, if has_room && has_requests => request,
                else => return Next::End(None),
            };
            if let Some(request) = request {
                // The messages of a node that is catching up are large, and keep its link busy.
                let overlaps = !is_catching_up(&request) && (self.may_overlap)();
                self.next_overlap = overlaps.then(|| Instant::now() + INTERVAL);
                self.in_flight.push_back((self.send)(request, running == 0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::stream::iter;
    use openraft::raft::AppendError;
    use tokio::time::sleep;

    use super::*;
    use crate::types::{CommittedLeaderId, LogId, Vote};

    fn log_id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1), index)
    }

    /// Sends four messages, of which number `conflict` is rejected. Returns the times in
    /// milliseconds at which they were sent, and whether each response is an acknowledgement.
    async fn run(round_trip_ms: u64, commit: u64, conflict: u64) -> (Vec<u128>, Vec<bool>) {
        let started = Instant::now();
        let times = RefCell::new(Vec::new());
        let requests = (1..=4).map(|index| Request {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(index)),
            entries: Vec::new(),
            leader_commit: Some(log_id(commit)),
        });
        let send = |request: Request| {
            times.borrow_mut().push(started.elapsed().as_millis());
            async move {
                sleep(Duration::from_millis(round_trip_ms)).await;
                let log_id = request.prev_log_id.unwrap();
                Ok(if log_id.index == conflict {
                    Err(AppendError::Conflict { log_id, hint: None })
                } else {
                    Ok(Some(log_id))
                })
            }
        };
        let responses = responses(iter(requests), || true, send);
        let acknowledged = responses
            .map(|result| result.unwrap().is_ok())
            .collect()
            .await;
        (times.into_inner(), acknowledged)
    }

    #[tokio::test(start_paused = true)]
    async fn messages_overlap_only_on_a_slow_link_to_a_node_that_is_up_to_date() {
        assert_eq!(run(2, 0, 0).await, (vec![0, 2, 4, 6], vec![true; 4]));
        assert_eq!(run(25, 0, 0).await, (vec![0, 5, 10, 15], vec![true; 4]));
        assert_eq!(run(25, 3, 0).await, (vec![0, 25, 50, 55], vec![true; 4]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_conflict_is_reported_only_if_its_message_cannot_have_overtaken_another() {
        assert_eq!(run(2, 0, 2).await.1, [true, false]);
        assert_eq!(run(25, 0, 2).await.1, [true]);
        assert_eq!(run(25, 0, 1).await.1, [false]);
    }
}
