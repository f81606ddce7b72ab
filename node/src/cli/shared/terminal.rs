//! Terminal output of all commands. Control characters are escaped here, whatever their source.

use std::{
    fmt::Display,
    io::Write,
    time::{Duration, Instant},
};

use clap::{Arg, Args};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use rustix::fs::{FileType, Mode};
use serde::Serialize;
use weir_core::types::printable::{printable, printable_lines};

use super::pace::Pace;

/// Minimum interval between progress lines in a log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which work is observed before the time left is estimated.
const MIN_OBSERVATION: Duration = Duration::from_secs(1);

/// Progress on standard error: one line that is redrawn on a terminal, and an occasional new line
/// elsewhere.
#[derive(Default)]
pub(crate) struct ProgressLine {
    /// The progress line that is currently drawn on the terminal.
    bar: Option<ProgressBar>,
    last_logged: Option<(Instant, String)>,
    /// The time of the first call of `show_part`.
    first_part: Option<Instant>,
    pace: Pace,
}

impl ProgressLine {
    pub(crate) fn show(&mut self, text: &str) {
        let text = printable(text);
        if self.bar.is_none() {
            self.bar = terminal_bar();
        }
        match &self.bar {
            Some(bar) => bar.set_message(text.into_owned()),
            None => self.log(&text),
        }
    }

    /// Shows the progress of work of which `done` out of `total` units are finished, with the time
    /// left. Work that ends within a second shows nothing.
    pub(crate) fn show_part(&mut self, text: &str, done: u64, total: u64) {
        let elapsed = self.first_part.get_or_insert_with(Instant::now).elapsed();
        self.pace.record(elapsed, total.saturating_sub(done));
        if elapsed >= MIN_OBSERVATION {
            self.show(&self.pace.with_time_left(text));
        }
    }

    /// Erases the text from the terminal, so that other output takes its place.
    pub(crate) fn clear(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }

    /// Leaves the last text on the terminal, so that other output follows on a new line.
    pub(crate) fn end(&mut self) {
        if let Some(bar) = self.bar.take() {
            // `finish` would pad the text to the width of the terminal, without a line break.
            bar.finish_and_clear();
            note(&bar.message());
        }
    }

    fn log(&mut self, text: &str) {
        let last = self.last_logged.as_ref();
        if last.is_none_or(|(at, last)| at.elapsed() >= LOG_INTERVAL && last != text) {
            note(text);
            self.last_logged = Some((Instant::now(), text.to_owned()));
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns a progress bar that shows only its message, or `None` if standard error is not a
/// terminal that can redraw.
fn terminal_bar() -> Option<ProgressBar> {
    let target = ProgressDrawTarget::stderr();
    if target.is_hidden() {
        return None;
    }
    let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
    Some(ProgressBar::with_draw_target(None, target).with_style(style))
}

/// The choice between text and JSON.
#[derive(Args, Clone, Copy)]
pub(crate) struct Output {
    /// Print the result as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

impl Output {
    /// Prints a result in the chosen form.
    pub(crate) fn report(self, text: impl Display, document: &impl Serialize) {
        if self.json {
            say_json(document);
        } else {
            say(text);
        }
    }

    /// Like [`Self::report`], but indents the JSON.
    pub(crate) fn report_indented(self, text: impl Display, document: &impl Serialize) {
        if self.json {
            say(serde_json::to_string_pretty(document).expect("results have strings as keys"));
        } else {
            say(text);
        }
    }

    /// Prints the confirmation of a change: as JSON, `{"message": …}`.
    pub(crate) fn confirm(self, message: &str) {
        self.report(message, &serde_json::json!({ "message": message }));
    }
}

/// Returns a function for clap's `mut_args` that replaces the help text of `--json`.
pub(crate) fn json_help(text: &'static str) -> impl Fn(Arg) -> Arg {
    move |arg| {
        if arg.get_id() == "json" {
            arg.help(text)
        } else {
            arg
        }
    }
}

/// Prints a line to standard output. A closed pipe (`weir status | head`) is no error.
pub(crate) fn say(text: impl Display) {
    let _ = try_say(text);
}

/// Like [`say`], but returns the write error, so that a command can stop when its pipe is closed.
pub(crate) fn try_say(text: impl Display) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{}", printable_lines(&text.to_string()))
}

/// If standard output is a file, makes it unreadable for other users. Call this before printing a
/// secret, because the shell has created that file with its own umask.
pub(crate) fn keep_output_private() {
    let output = std::io::stdout();
    let stat = rustix::fs::fstat(&output);
    if stat.is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file())
        && let Err(error) = rustix::fs::fchmod(&output, Mode::RUSR | Mode::WUSR)
    {
        warn_once(&format!(
            "the output file may be readable by other users: {error}"
        ));
    }
}

/// Prints a result as JSON, on one line.
pub(crate) fn say_json(value: &impl Serialize) {
    say(serde_json::to_string(value).expect("results have strings as keys"));
}

/// Prints a line to standard error, apart from the result of the command.
pub(crate) fn note(text: &str) {
    let text = printable_lines(text);
    // The test runner captures only `eprintln!`, which would panic on a closed pipe.
    #[expect(clippy::print_stderr, reason = "the line is shown if a test fails")]
    if cfg!(test) {
        eprintln!("{text}")
    } else {
        drop(writeln!(std::io::stderr(), "{text}"))
    }
}

/// Prints a warning, unless this command has printed it already.
pub(crate) fn warn_once(text: &str) {
    static PRINTED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut printed = PRINTED.lock();
    if !printed.iter().any(|before| before == text) {
        printed.push(text.into());
        note(&format!("warning: {text}"));
    }
}
