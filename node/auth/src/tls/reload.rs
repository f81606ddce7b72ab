//! Reloads the TLS files when they change.
//!
//! File contents are compared, not timestamps or inodes. This detects every way of replacing a file
//! (renaming, overwriting or switching a symbolic link) on every file system.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::signal::unix::{SignalKind, signal};
use weir_core::{
    background::Task,
    clock::{seconds_until, unix_now},
    task::spawn_blocking,
};

use super::{Tls, TlsError, pem_files::PemFiles};

/// The interval at which the files are polled. A change is loaded only after two consecutive polls
/// have read the same content, because the certificate and the key are often replaced one after the
/// other.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

type Read = Result<Option<PemFiles>, TlsError>;

/// The file contents remembered between polls.
struct Watch {
    /// The files that were loaded or rejected last.
    decided: Read,
    last: Read,
}

impl Tls {
    /// Polls the files for changes forever, and reloads them immediately on SIGHUP. Each poll also
    /// closes the connections of clients whose certificate has expired since the previous poll.
    pub async fn follow(self: Arc<Self>, task: Task) {
        let Ok(mut hangup) = signal(SignalKind::hangup()) else {
            tracing::error!("cannot listen for SIGHUP; changed TLS files will not be reloaded");
            return;
        };
        let loaded = Ok(Some(self.current.load().files.clone()));
        let mut watch = Watch {
            decided: loaded.clone(),
            last: loaded,
        };
        let mut polled_at = 0;
        loop {
            let is_forced = tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => false,
                _ = hangup.recv() => true,
            };
            let now = unix_now();
            self.close_expired(std::mem::replace(&mut polled_at, now)..now);
            let read = self.read().await;
            if watch.is_due(&read) || is_forced {
                task.begin().end(self.take(&read).err());
                watch.decided = read;
            }
        }
    }

    async fn read(&self) -> Read {
        let config = self.config.clone();
        let issued = self.issued.lock().clone();
        let reading = spawn_blocking(move || PemFiles::read(&config, issued.as_deref()));
        // The runtime is shutting down.
        reading.await.unwrap_or(Ok(None))
    }

    /// Installs the files if they are valid. Otherwise the current configuration stays in use.
    pub(super) fn take(&self, read: &Read) -> anyhow::Result<()> {
        let loaded = match read {
            Ok(Some(files)) => files.clone().load(&self.acme),
            Ok(None) => return Ok(()),
            Err(error) => Err(error.clone()),
        };
        match loaded {
            Ok(loaded) => {
                let days = seconds_until(loaded.expires_at) / 86_400;
                tracing::info!(days, "TLS files were read again; days until expiry");
                self.replace(loaded);
                Ok(())
            }
            Err(error) => {
                self.failed_reloads.fetch_add(1, Relaxed);
                let error = anyhow::Error::from(error);
                tracing::error!("TLS files have changed and cannot be used: {error:#}");
                Err(error)
            }
        }
    }
}

impl Watch {
    /// Returns `true` if the files differ from those last loaded or rejected, and have not changed
    /// since the previous poll.
    fn is_due(&mut self, read: &Read) -> bool {
        let is_stable = is_same(read, &self.last);
        self.last = read.clone();
        is_stable && !is_same(read, &self.decided)
    }
}

fn is_same(a: &Read, b: &Read) -> bool {
    match (a, b) {
        (Ok(a), Ok(b)) => a == b,
        (Err(a), Err(b)) => a.to_string() == b.to_string(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use weir_net::pem::PemFile;

    use super::*;

    #[test]
    fn a_change_is_due_only_once_two_polls_have_read_it() {
        let missing = |name: &str| PemFile::read(name.as_ref()).map(|_| None);
        let mut watch = Watch {
            last: Ok(None),
            decided: Ok(None),
        };
        let first = missing("/missing/a.pem");
        let second = missing("/missing/b.pem");
        let polls = [&Ok(None), &first, &second, &second, &Ok(None), &Ok(None)];
        let due = polls.map(|read| watch.is_due(read));
        assert_eq!(due, [false, false, false, true, false, false]);
        watch.decided = first;
        assert!(watch.is_due(&Ok(None)));
    }
}
