//! The log and the exported traces of the process. Metrics are in `weir-listener`.
//!
//! Spans have the level DEBUG. If neither the log nor a collector needs them, a span costs only a
//! flag check.

mod log;
mod log_queue;
mod repeats;
mod traces;

use tracing_subscriber::{Layer, Registry, layer::SubscriberExt, util::SubscriberInitExt};

pub(crate) use self::log::{dropped_log_lines, set_raft_stopping};
use self::traces::Traces;
use crate::config::Config;

/// A `tracing` layer that consumes events and spans, with its own filter.
type BoxedLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// A handle to the process's logging and trace export.
pub struct Telemetry {
    traces: Option<Traces>,
}

impl Telemetry {
    /// Starts logging and trace export for the whole process. Must be called within the Tokio
    /// runtime that will run the connection to the collector.
    pub fn start(config: &Config) -> anyhow::Result<Self> {
        let traces = Traces::start(&config.trace, &config.node.name)?;
        let mut layers = vec![log::layer(&config.log)];
        layers.extend(traces.as_ref().map(Traces::layer));
        // An error means that logging is already initialized, as in tests.
        let installed = tracing_subscriber::registry().with(layers).try_init();
        if installed.is_ok() {
            log::start_writer()?;
        }
        Ok(Self { traces })
    }

    /// Exports the remaining spans. Blocks for at most one second.
    pub fn stop(self) {
        if let Some(traces) = self.traces {
            traces.stop();
        }
    }
}

/// Writes the remaining log lines, followed by the error with which the process exits, if any.
/// Blocks for at most one second.
pub fn finish_log(error: Option<&anyhow::Error>) {
    log::summarise();
    if let Some(error) = error {
        log::write_line(&format!("weir: {error:#}"));
    }
    log::flush();
}
