//! Reload of TLS files that have changed.
//!
//! The bytes are compared, not times or inodes: so every way to replace a file is noticed,
//! by renaming, by writing, and by switching a symbolic link, on every file system.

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

/// Interval at which the files are compared. What two looks in a row have found alike is
/// loaded: certificate and key are often replaced one after the other.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

type Read = Result<Option<PemFiles>, TlsError>;

/// Memory of the files from look to look.
struct Watch {
    /// The files that were loaded or rejected last.
    decided: Read,
    last: Read,
}

impl Tls {
    /// Follows the files for ever: looks for changes, and reads them at once on SIGHUP. Each look
    /// also closes the connections of clients whose certificate has expired since the last.
    #[doc(hidden)]
    pub async fn follow(self: Arc<Self>, task: Task) {
        let Ok(mut hangup) = signal(SignalKind::hangup()) else {
            tracing::error!("cannot listen for SIGHUP; changed TLS files are not read");
            return;
        };
        let loaded = Ok(Some(self.current.load().files.clone()));
        let mut watch = Watch {
            decided: loaded.clone(),
            last: loaded,
        };
        let mut looked = 0;
        loop {
            let is_forced = tokio::select! {
                () = tokio::time::sleep(LOOK_INTERVAL) => false,
                _ = hangup.recv() => true,
            };
            let now = unix_now();
            self.close_expired(std::mem::replace(&mut looked, now)..now);
            let read = self.read().await;
            if watch.is_due(&read) || is_forced {
                task.begin().end(self.take(&read).err());
                watch.decided = read;
            }
        }
    }

    async fn read(&self) -> Read {
        let (config, issued) = (self.config.clone(), self.issued.lock().clone());
        let reading = spawn_blocking(move || PemFiles::read(&config, issued.as_deref()));
        // The runtime is shutting down.
        reading.await.unwrap_or(Ok(None))
    }

    /// Loads the files if they are valid, or else keeps what there is.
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
    /// `true` if the files have changed since the last decision, and not since the last
    /// look.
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
