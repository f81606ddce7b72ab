//! Summaries of repeated warnings and errors, so that a flood of one does not hide the others.
//!
//! Each statement in the code may log a burst of lines in a period. Further ones are counted, and one
//! line at the end of the period has their number and the last message.

use std::{collections::HashMap, fmt, time::Duration};

use parking_lot::Mutex;
use tracing::{
    Event, Level, Metadata,
    callsite::Identifier,
    field::{Field, Visit},
    level_filters::LevelFilter,
    subscriber::Interest,
};
use tracing_subscriber::layer::{Context, Filter};

pub(super) const PERIOD: Duration = Duration::from_secs(10);

/// Lines of one statement in a period.
const BURST: u64 = 10;

/// The statements that have logged in this period.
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
    /// Ends a period, and logs what was left out in it.
    pub(super) fn summarise(&self) {
        let repeats = std::mem::take(&mut *self.0.lock());
        for repeat in repeats.into_values().filter(|it| it.lines > BURST) {
            let (count, message) = (repeat.lines - BURST, repeat.message);
            match repeat.is_error {
                true => tracing::error!(count, "repeated {count} more times: {message}"),
                false => tracing::warn!(count, "repeated {count} more times: {message}"),
            }
        }
    }
}

impl<S> Filter<S> for &'static Repeats {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn callsite_enabled(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::always()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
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

    use tracing_subscriber::{Layer, fmt::layer, layer::SubscriberExt};

    use super::*;

    #[test]
    fn a_flood_is_counted_and_hides_no_other_line() {
        let repeats: &'static Repeats = Box::leak(Box::default());
        let file = tempfile::NamedTempFile::new().unwrap();
        let output = layer().with_writer(Arc::new(file.reopen().unwrap()));
        let log = tracing_subscriber::registry().with(output.with_filter(repeats));
        tracing::subscriber::with_default(log, || {
            for period in 0..2 {
                (0..1_000 * period + 15).for_each(|it| tracing::warn!("flood {it}"));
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
