//! One client of the probe. Like a build tool, it reconnects and retries after a failure.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::sleep;

use super::{ATTEMPT_TIMEOUT, Attempt, Kind, Operation, STOPPED, Shared, limited, read_counting};
use crate::workloads::load::{
    connection::{CallResult, Connection},
    content::Content,
};

const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Client {
    shared: Arc<Shared>,
    kind: Kind,
    number: usize,
    connection: Option<Connection>,
    generation: u32,
    /// Number of failures in this generation. Each failure moves the client to the next address.
    failures: usize,
}

impl Client {
    pub(super) fn new(shared: Arc<Shared>, kind: Kind, number: usize) -> Client {
        Client {
            shared,
            kind,
            number,
            connection: None,
            generation: 0,
            failures: 0,
        }
    }

    pub(super) async fn run(mut self, delay: Duration, interval: Duration) {
        sleep(delay).await;
        while self.may_continue() {
            let pause = sleep(interval);
            self.operate().await;
            pause.await;
        }
    }

    fn may_continue(&self) -> bool {
        self.shared.generation.load(Relaxed) != STOPPED && !self.shared.scope.is_exhausted()
    }

    async fn operate(&mut self) {
        let kind = self.kind;
        let client = self.number;
        let start_ms = self.shared.now_ms();
        let content = (kind == Kind::Write).then(|| self.shared.next_content());
        // Check the write limit before the attempt, because reaching it is not a cluster failure.
        if content.is_some_and(|content| self.shared.scope.admit_blob(content.digest()).is_err()) {
            return;
        }
        loop {
            let mut requests = 0;
            let failure = self.attempt(content, &mut requests).await.err();
            let has_succeeded = failure.is_none();
            let is_over = has_succeeded || !self.may_continue();
            {
                let mut samples = self.shared.samples.lock();
                // Read the time under the lock, so that the lists stay in chronological order.
                let end_ms = self.shared.now_ms();
                samples.attempts.push(Attempt {
                    kind,
                    client,
                    end_ms,
                    requests,
                    failure,
                });
                if is_over {
                    return samples.operations.push(Operation {
                        kind,
                        client,
                        start_ms,
                        end_ms,
                        has_succeeded,
                    });
                }
            }
            self.connection = None;
            self.failures += 1;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Writes the content, or reads if there is none.
    async fn attempt(&mut self, content: Option<Content>, requests: &mut u64) -> CallResult<()> {
        let connection = self.connection();
        match content {
            Some(content) => {
                let writing = self.shared.write(&connection, content, requests);
                limited(writing).await.map(drop)
            }
            None => {
                let written = self.shared.recent_write();
                limited(read_counting(&connection, &written, requests)).await
            }
        }
    }

    fn connection(&mut self) -> Connection {
        let generation = self.shared.generation.load(Relaxed);
        if generation != self.generation {
            (self.generation, self.connection, self.failures) = (generation, None, 0);
        }
        let Shared { scope, urls, .. } = &*self.shared;
        let url = &urls[(self.number + self.failures) % urls.len()];
        let connect =
            || Connection::within(scope, 0, url, ATTEMPT_TIMEOUT).expect("each URL has a dialer");
        self.connection.get_or_insert_with(connect).clone()
    }
}
