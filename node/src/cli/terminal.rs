//! Everything that commands print. Control characters are escaped here, whatever their source.

use std::{
    fmt::Display,
    io::{IsTerminal, Write},
    time::{Duration, Instant},
};

use clap::Args;
use parking_lot::Mutex;
use serde::Serialize;
use weir_cluster::words::printable::{printable, printable_lines};

/// Interval of lines where they are not overwritten, as in a log.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Progress on standard error: one line that is overwritten on a terminal, a new line from time
/// to time elsewhere.
#[derive(Default)]
pub(super) struct ProgressLine {
    /// Length of the shown text, which the next one has to overwrite.
    shown: usize,
    last: Option<(Instant, String)>,
}

impl ProgressLine {
    pub(super) fn show(&mut self, text: &str) {
        let text = &*printable(text);
        let mut out = std::io::stderr();
        // A closed pipe is no error.
        if out.is_terminal() {
            let width = text.chars().count();
            let _ = write!(
                out,
                "\r{text}{}",
                " ".repeat(self.shown.saturating_sub(width))
            );
            let _ = out.flush();
            self.shown = width;
            return;
        }
        let due = match &self.last {
            Some((at, before)) => at.elapsed() >= LINE_INTERVAL && before != text,
            None => true,
        };
        if due {
            let _ = writeln!(out, "{text}");
            self.last = Some((Instant::now(), text.to_owned()));
        }
    }

    /// Ends the line, so that other output follows on a new one.
    pub(super) fn end(&mut self) {
        if self.shown > 0 {
            let _ = writeln!(std::io::stderr());
            self.shown = 0;
        }
    }
}

/// The choice between text and JSON.
#[derive(Args, Clone, Copy)]
pub(super) struct Output {
    /// Print the result as JSON
    #[arg(long, global = true)]
    pub(super) json: bool,
}

impl Output {
    /// Prints a result in the chosen form.
    pub(super) fn report(self, text: impl Display, document: &impl Serialize) {
        match self.json {
            true => say_json(document),
            false => say(text),
        }
    }

    /// Prints the confirmation of a change: as JSON, `{"message": …}`.
    pub(super) fn confirm(self, message: &str) {
        self.report(message, &serde_json::json!({ "message": message }));
    }
}

/// Prints a line to standard output. A closed pipe (`weir status | head`) is no error.
pub(super) fn say(text: impl Display) {
    let _ = try_say(text);
}

/// Like [`say`], for commands that print until nobody reads.
pub(super) fn try_say(text: impl Display) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{}", printable_lines(&text.to_string()))
}

/// Prints a result as JSON, on one line.
pub(super) fn say_json(value: &impl Serialize) {
    say(serde_json::to_string(value).expect("results have strings as keys"));
}

/// Prints a line to standard error, beside the result of the command.
pub(super) fn note(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", printable_lines(text));
}

/// Prints a warning, unless this command has printed it already.
pub(super) fn warn_once(text: &str) {
    static PRINTED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut printed = PRINTED.lock();
    if !printed.iter().any(|before| before == text) {
        printed.push(text.into());
        note(&format!("warning: {text}"));
    }
}

/// Prints an error and its causes to standard error.
pub(super) fn print_error(error: &anyhow::Error) {
    note(&format!("weir: {error:#}"));
}
