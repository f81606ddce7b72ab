//! An S3 server that the concurrent trials of a process share, since starting one takes 15 s.

use std::{
    sync::{Arc, Weak, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;

use super::{Bucket, ObjectStorage};
use crate::Trial;

/// Effectively no timeout, because the trials that use the server have their own.
const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

static RUNNING: Mutex<Weak<SharedStorage>> = Mutex::new(Weak::new());

/// A server that runs in its own trial. It stops when its last user drops it.
pub struct SharedStorage {
    bucket: Bucket,
    stop: mpsc::Sender<()>,
    trial: Option<JoinHandle<Result<()>>>,
}

impl SharedStorage {
    /// Like [`Trial::run`], with an empty prefix on the shared server.
    pub fn run_trial(
        name: &'static str,
        timeout: Duration,
        body: impl FnOnce(&Trial, &Bucket) -> Result<()> + Send + 'static,
    ) {
        // Take the reference before waiting for a trial slot, so that the server keeps running
        // until the last queued test has ended.
        let storage = SharedStorage::get();
        Trial::run(name, timeout, move |trial| {
            let storage = storage?;
            body(trial, &storage.bucket.with_new_prefix())
        });
    }

    /// Returns the running server, or starts one.
    pub fn get() -> Result<Arc<SharedStorage>> {
        let mut running = RUNNING.lock();
        if let Some(storage) = running.upgrade() {
            return Ok(storage);
        }
        let (ready, bucket) = mpsc::channel();
        let (stop, stopped) = mpsc::channel();
        let serve = move |trial: &Trial| {
            let storage = ObjectStorage::start(trial)?;
            ready.send(Bucket::clone(&storage))?;
            Ok(stopped.recv()?)
        };
        let trial =
            thread::spawn(|| Trial::attempt("s3", TIMEOUT, serve).map_err(|(error, _)| error));
        let Ok(bucket) = bucket.recv() else {
            let error = trial.join().ok().and_then(Result::err);
            return Err(error.unwrap_or_else(|| anyhow!("the S3 server did not start")));
        };
        let storage = Arc::new(SharedStorage {
            bucket,
            stop,
            trial: Some(trial),
        });
        *running = Arc::downgrade(&storage);
        Ok(storage)
    }

    /// Returns the bucket. Each user needs [its own prefix](Bucket::with_new_prefix).
    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }
}

impl Drop for SharedStorage {
    fn drop(&mut self) {
        // Both calls fail only if the trial has already ended and reported the reason.
        let _ = self.stop.send(());
        let _ = self.trial.take().map(JoinHandle::join);
    }
}
