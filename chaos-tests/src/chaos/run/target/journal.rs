//! The event log of a rehearsal, and its progress on standard error.
//!
//! Write errors are ignored: a full disk or a closed terminal must not leave a fault unhealed.

use std::{
    fmt::Display,
    fs::File,
    io::{self, Write},
    path::Path,
    time::Instant,
};

use anyhow::{Context, Result};
use serde_json::{Value, json};

pub(super) struct Journal {
    start: Instant,
    file: File,
}

impl Journal {
    pub(super) fn create(path: &Path) -> Result<Journal> {
        let file = File::create(path);
        Ok(Journal {
            file: file.with_context(|| format!("cannot write {}", path.display()))?,
            start: Instant::now(),
        })
    }

    /// Returns the origin of all times in the report.
    pub(super) fn start(&self) -> Instant {
        self.start
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    pub(super) fn record(&self, what: &str, detail: Value) {
        let line = json!({"at_ms": self.now_ms(), "what": what, "detail": detail});
        let _ = writeln!(&self.file, "{line}");
    }

    pub(super) fn say(&self, text: impl Display) {
        let seconds = self.start.elapsed().as_secs_f64();
        let text = printable(text);
        let _ = writeln!(io::stderr(), "[{seconds:6.1} s] {text}");
        self.record("progress", json!(text));
    }
}

/// Converts text from a file, a command or a server to one line without control characters.
pub(super) fn printable(text: impl Display) -> String {
    let is_unprintable = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
    text.to_string().trim().replace(is_unprintable, " ")
}
