//! Event log of a run: commands, faults and starts with their times, as JSON lines.

use std::{
    fs::File,
    io::Write,
    path::Path,
    sync::Arc,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::Trial;

/// Writes the events of a run to a file and as progress lines. Clones share the file.
#[derive(Clone)]
pub struct EventLog {
    trial: Trial,
    start: Instant,
    // The lock is held for one line at a time.
    file: Arc<Mutex<File>>,
}

impl EventLog {
    /// Creates or truncates `file`, and logs to it.
    pub fn new(trial: &Trial, file: &Path) -> Result<EventLog> {
        let made =
            File::create(file).with_context(|| format!("cannot create {}", file.display()))?;
        Ok(EventLog {
            trial: trial.clone(),
            start: Instant::now(),
            file: Arc::new(Mutex::new(made)),
        })
    }

    /// Logs an event. `what` names it in a word or two, and `detail` holds the rest.
    pub fn enter(&self, what: &str, detail: Value) {
        self.trial.step(format!("{what} {detail}"));
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        let line = json!({
            "at_ms": self.start.elapsed().as_millis() as u64,
            "unix_ms": wall.map_or(0, |wall| wall.as_millis() as u64),
            "what": what,
            "detail": detail,
        });
        let mut file = self.file.lock();
        // A failed write must not stop the run. The event was also printed above.
        let _ = writeln!(file, "{line}");
    }
}
