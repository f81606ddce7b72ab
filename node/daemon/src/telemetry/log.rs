//! Log of the process: structured events, written to standard error.
//!
//! ERROR means that a human must look. The expected end of Raft, when this process
//! stops, is no error.
//!
//! Nothing in a serving node writes to standard error directly, since that may block: events,
//! panics and the final error all go through one [`LogQueue`].

use std::{
    env, io,
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use tracing::{Level, Metadata, level_filters::LevelFilter, subscriber::Interest};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    filter::{FilterExt, dynamic_filter_fn},
    fmt,
    layer::Filter,
};

use super::{
    BoxedLayer,
    log_queue::LogQueue,
    repeats::{self, Repeats, WithoutRepeats},
};
use crate::{
    config::{LogConfig, LogFormat, parse_log_filter},
    panics::abort_on_panic,
};

/// `true` once Raft is being stopped.
static RAFT_IS_STOPPING: AtomicBool = AtomicBool::new(false);

static QUEUE: LogQueue = LogQueue::new();

static REPEATS: LazyLock<Repeats> = LazyLock::new(Repeats::default);

/// Maximum time to wait for standard error before the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the number of log lines dropped since startup because standard error was blocked or
/// failed.
#[must_use]
pub(crate) fn dropped_log_lines() -> u64 {
    QUEUE.dropped()
}

/// Starts the thread that writes the log, and sends panic messages through it.
pub(super) fn start_writer() -> io::Result<()> {
    let report = |dropped| {
        tracing::warn!(
            dropped,
            "log lines were dropped: standard error was blocked"
        );
    };
    thread::Builder::new()
        .name("log".into())
        .spawn(move || QUEUE.write_to(io::stderr(), report))?;
    let summarise = || loop {
        thread::sleep(repeats::PERIOD);
        REPEATS.summarise();
    };
    thread::Builder::new()
        .name("log-repeats".into())
        .spawn(summarise)?;
    abort_on_panic(|text| {
        write_line(text);
        flush();
    });
    Ok(())
}

/// Queues a raw line for the log, bypassing the filter and the format.
pub(super) fn write_line(text: &str) {
    QUEUE.push(format!("{text}\n").as_bytes());
}

/// Logs any pending summaries of repeated lines.
pub(super) fn summarise() {
    REPEATS.summarise();
}

/// Waits up to [`FLUSH_TIMEOUT`] for the queued lines to be written.
pub(super) fn flush() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

/// Builds the logging layer from the configuration. The variable `WEIR_LOG` overrides the
/// configured filter, unless it is invalid.
pub(super) fn layer(config: &LogConfig) -> BoxedLayer {
    let variable = env::var("WEIR_LOG").ok().filter(|text| !text.is_empty());
    let from_variable = variable.and_then(|text| {
        parse_log_filter(&text)
            .inspect_err(|cause| write_line(&format!("weir: WEIR_LOG is ignored: {cause}")))
            .ok()
    });
    let filter = from_variable
        .or_else(|| parse_log_filter(&config.filter).ok())
        .unwrap_or_else(|| EnvFilter::new("info"))
        .and(without_raft_shutdown_errors(&RAFT_IS_STOPPING));
    let layer = fmt::layer().with_writer(|| &QUEUE);
    match config.format {
        LogFormat::Text => layer
            .with_ansi(false)
            .map_event_format(|format| WithoutRepeats(&REPEATS, format))
            .with_filter(filter)
            .boxed(),
        LogFormat::Json => layer
            .json()
            .map_event_format(|format| WithoutRepeats(&REPEATS, format))
            .with_filter(filter)
            .boxed(),
    }
}

/// Suppresses openraft's errors while Raft is being stopped. Its tasks do not wait for each other,
/// and the last ones would log errors because the others are gone.
pub(crate) fn set_raft_stopping(is_stopping: bool) {
    RAFT_IS_STOPPING.store(is_stopping, Ordering::Relaxed);
}

/// Returns a filter that drops openraft's errors once `ended` is set, and passes all other events.
fn without_raft_shutdown_errors(ended: &'static AtomicBool) -> impl Filter<Registry> {
    let is_its_error = |event: &Metadata<'_>| {
        *event.level() == Level::ERROR && event.target().starts_with("openraft")
    };
    dynamic_filter_fn(move |event, _| !(is_its_error(event) && ended.load(Ordering::Relaxed)))
        // All other call sites are evaluated once rather than for each event.
        .with_callsite_filter(move |event| {
            if is_its_error(event) {
                Interest::sometimes()
            } else {
                Interest::always()
            }
        })
        // Without a level hint here, the other filter's hint would be lost, and with it the fast
        // path for disabled events.
        .with_max_level_hint(LevelFilter::TRACE)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// A writer that collects log output for tests.
    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn the_end_of_raft_is_no_error() {
        static ENDED: AtomicBool = AtomicBool::new(false);
        let lines = Lines::default();
        let writer = lines.clone();
        let filter =
            EnvFilter::new("info,openraft=error").and(without_raft_shutdown_errors(&ENDED));
        let subscriber = tracing_subscriber::registry().with(
            fmt::layer()
                .with_writer(move || writer.clone())
                .with_filter(filter),
        );
        tracing::subscriber::with_default(subscriber, || {
            let log_events = |when| {
                tracing::error!(target: "openraft::core", "core {when}");
                tracing::warn!(target: "openraft::core", "unasked {when}");
                tracing::error!("ours {when}");
                tracing::info!("news {when}");
            };
            log_events("before");
            ENDED.store(true, Ordering::Relaxed);
            log_events("after");
        });
        let bytes = lines.0.lock().unwrap().clone();
        let text = String::from_utf8(bytes).unwrap();
        let is_logged = |what: &str| text.contains(what);
        for wanted in [
            "core before",
            "ours before",
            "ours after",
            "news before",
            "news after",
        ] {
            assert!(is_logged(wanted), "{wanted}: {text}");
        }
        assert!(!is_logged("core after") && !is_logged("unasked"), "{text}");
    }
}
