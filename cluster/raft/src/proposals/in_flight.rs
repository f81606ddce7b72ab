//! Tracks the proposals that the leader is writing, so that a retry waits for the original.
//!
//! A node resends a batch if it gets no response in time. If the leader is slow, it is still
//! writing the original. The tempting alternative is to write the retry too and let deduplication
//! drop it, but that multiplies the load on a leader that is already overloaded.

use std::{collections::HashMap, future::Future, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::Instrument;
use weir_core::task::spawn;
use weir_metadata::RequestId;

use crate::{
    transport::messages::{ForwardResponse, Forwarded},
    types::Proposal,
};

/// Maximum number of tracked requests, which take 4 MiB. Retries of untracked requests are written
/// again. Fifty nodes can have this number in flight.
const REQUESTS_LIMIT: usize = 100_000;

/// The requests that this node is currently writing as the leader. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct InFlight {
    // A blocking mutex: held for map operations only, never across an await.
    handles: Arc<Mutex<HashMap<RequestId, ResponseHandle>>>,
}

/// Handle for awaiting the response to one request in a batch.
#[derive(Clone)]
struct ResponseHandle {
    batch: watch::Receiver<Option<ForwardResponse>>,
    position: usize,
}

impl InFlight {
    /// Writes the proposals that are not in flight yet, and returns the responses to all of them.
    /// The write continues if the caller is cancelled.
    pub(crate) async fn write<F>(
        &self,
        proposals: Vec<Proposal>,
        write: impl FnOnce(Vec<Proposal>) -> F,
    ) -> ForwardResponse
    where
        F: Future<Output = ForwardResponse> + Send + 'static,
    {
        let (sender, batch) = watch::channel(None);
        let (handles, new) = self.enter(proposals, &batch);
        if !new.is_empty() {
            let requests: Vec<_> = new.iter().map(|proposal| proposal.request).collect();
            let this = self.clone();
            let writing = write(new);
            let write_task = async move {
                let written = writing.await;
                this.leave(&requests);
                sender.send_replace(Some(written));
            };
            spawn(write_task.in_current_span());
        }
        let mut responses = Vec::with_capacity(handles.len());
        for handle in handles {
            match handle.wait().await {
                Ok(response) => responses.push(response),
                Err(failed) => return failed,
            }
        }
        ForwardResponse::Done(responses)
    }

    /// Registers the proposals. Returns a response handle for each, and the proposals that were not
    /// already in flight.
    fn enter(
        &self,
        proposals: Vec<Proposal>,
        batch: &watch::Receiver<Option<ForwardResponse>>,
    ) -> (Vec<ResponseHandle>, Vec<Proposal>) {
        let mut tracked = self.handles.lock();
        let mut handles = Vec::with_capacity(proposals.len());
        let mut new = Vec::new();
        for proposal in proposals {
            if let Some(handle) = tracked.get(&proposal.request) {
                handles.push(handle.clone());
                continue;
            }
            let handle = ResponseHandle {
                batch: batch.clone(),
                position: new.len(),
            };
            if tracked.len() < REQUESTS_LIMIT {
                tracked.insert(proposal.request, handle.clone());
            }
            handles.push(handle);
            new.push(proposal);
        }
        (handles, new)
    }

    fn leave(&self, requests: &[RequestId]) {
        let mut tracked = self.handles.lock();
        for request in requests {
            tracked.remove(request);
        }
    }
}

impl ResponseHandle {
    /// Waits for the response to this request. If the whole batch failed, returns the batch's
    /// response as the error.
    async fn wait(mut self) -> Result<Forwarded, ForwardResponse> {
        let received = self.batch.wait_for(Option::is_some).await;
        match received.as_deref() {
            Ok(Some(ForwardResponse::Done(outcomes))) => {
                let response = outcomes.get(self.position).cloned();
                Ok(response.unwrap_or(Forwarded::Lost))
            }
            Ok(Some(failed)) => Err(failed.clone()),
            Ok(None) | Err(_) => Err(ForwardResponse::Failed("this node is stopping".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{sync::oneshot, time::timeout};
    use weir_metadata::{Command, Response};

    use super::*;

    fn proposal(request: u128) -> Proposal {
        Proposal {
            request: RequestId(request),
            command: Command::RemoveRefs {
                refs: Vec::new(),
                why: String::new(),
                unless_pinned_at: None,
            },
        }
    }

    fn applied(index: u64) -> Forwarded {
        let response = Response::Done { revision: index };
        Forwarded::Applied { index, response }
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_is_not_written_and_gets_the_answer_of_the_first() {
        let in_flight = InFlight::default();
        let (response, received) = oneshot::channel();
        let first = in_flight.write(vec![proposal(1), proposal(2)], |written| async move {
            assert_eq!(written.len(), 2);
            received.await.unwrap()
        });
        // The sender gets no response and times out.
        assert!(timeout(Duration::from_secs(2), first).await.is_err());
        let again = in_flight.write(vec![proposal(2), proposal(3)], |written| async move {
            assert_eq!(written, [proposal(3)]);
            ForwardResponse::Done(vec![applied(9)])
        });
        let done = vec![applied(7), applied(8)];
        response.send(ForwardResponse::Done(done)).unwrap();
        let expected = ForwardResponse::Done(vec![applied(8), applied(9)]);
        assert_eq!(again.await, expected);
        assert!(in_flight.handles.lock().is_empty());
    }

    #[tokio::test]
    async fn what_failed_may_be_written_again() {
        let in_flight = InFlight::default();
        for response in [
            ForwardResponse::NotLeader(Some(2)),
            ForwardResponse::Failed("stopped".into()),
            ForwardResponse::Done(vec![Forwarded::Lost]),
            ForwardResponse::Done(vec![applied(1)]),
        ] {
            let given = response.clone();
            let written = in_flight.write(vec![proposal(1)], |written| async move {
                assert_eq!(written.len(), 1);
                given
            });
            assert_eq!(written.await, response);
        }
    }
}
