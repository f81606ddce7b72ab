//! Summaries of repeated warnings and errors, so that a flood of one does not hide the others.
//!
//! Each log statement may emit a limited burst of lines per period. Further lines are only counted,
//! and a summary at the end of the period gives their number and the last message.

use std::{collections::HashMap, fmt, time::Duration};

use parking_lot::Mutex;
use tracing::{
    Event, Level, Subscriber,
    callsite::Identifier,
    field::{Field, Visit},
};
use tracing_subscriber::{
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer},
    registry::LookupSpan,
};

pub(super) const PERIOD: Duration = Duration::from_secs(10);

/// Maximum number of lines that one log statement may emit per period.
const BURST: u64 = 10;

/// Line counts of the log statements that have logged in the current period.
// A blocking mutex: held to count a line.
#[derive(Default)]
pub(super) struct Repeats(Mutex<HashMap<Identifier, Repeat>>);

#[derive(Default)]
struct Repeat {
    lines: u64,
    is_error: bool,
    message: String,
}

impl Repeats {
    /// Ends the current period, and logs a summary of the suppressed lines.
    pub(super) fn summarise(&self) {
        let repeats = std::mem::take(&mut *self.0.lock());
        for repeat in repeats.into_values().filter(|repeat| repeat.lines > BURST) {
            let count = repeat.lines - BURST;
            let message = repeat.message;
            if repeat.is_error {
                tracing::error!(count, "repeated {count} more times: {message}")
            } else {
                tracing::warn!(count, "repeated {count} more times: {message}")
            }
        }
    }

    /// Counts an event, and returns `true` if it should be logged.
    fn count(&self, event: &Event<'_>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || metadata.target() == module_path!() {
            return true;
        }
        let mut repeats = self.0.lock();
        let repeat = repeats.entry(metadata.callsite()).or_default();
        repeat.lines += 1;
        if repeat.lines > BURST {
            repeat.is_error = *metadata.level() == Level::ERROR;
            event.record(repeat);
        }
        repeat.lines <= BURST
    }
}

/// An event format that suppresses repeated lines. A filter cannot do this, because one that
/// rejects an event by its fields may also drop the next event.
pub(super) struct WithoutRepeats<F>(pub(super) &'static Repeats, pub(super) F);

impl<S, N, F> FormatEvent<S, N> for WithoutRepeats<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if self.0.count(event) {
            self.1.format_event(context, writer, event)
        } else {
            Ok(())
        }
    }
}

impl Visit for Repeat {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing_subscriber::{fmt::layer, layer::SubscriberExt};

    use super::*;

    #[test]
    fn a_flood_is_counted_and_hides_no_other_line() {
        let repeats: &'static Repeats = Box::leak(Box::default());
        let file = tempfile::NamedTempFile::new().unwrap();
        let output = layer().with_writer(Arc::new(file.reopen().unwrap()));
        let log = tracing_subscriber::registry()
            .with(output.map_event_format(|format| WithoutRepeats(repeats, format)));
        tracing::subscriber::with_default(log, || {
            for period in 0..2 {
                (0..1_000 * period + 15).for_each(|number| tracing::warn!("flood {number}"));
                (0..20).for_each(|_| tracing::info!("audit"));
                tracing::warn!("rare");
                repeats.summarise();
            }
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        let counts = ["flood", "audit", "rare"].map(|word| text.matches(word).count());
        assert_eq!(counts, [22, 40, 2], "{text}");
        for summary in [
            "repeated 5 more times: flood 14",
            "repeated 1005 more times: flood 1014",
        ] {
            assert!(text.contains(summary), "{text}");
        }
    }
}
