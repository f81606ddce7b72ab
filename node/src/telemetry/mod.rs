//! The log and the exported traces of the process. What a node counts is in `weir-server`.
//!
//! Spans are at the level DEBUG. Where neither the log nor a collector wants them, one
//! costs a look at a flag.

mod log;
mod log_queue;
mod log_targets;
mod repeats;
mod traces;

use tracing_subscriber::{Layer, Registry, layer::SubscriberExt, util::SubscriberInitExt};

pub use self::log::{dropped_log_lines, raft_ends};
use self::traces::Traces;
use crate::config::Config;
#[doc(hidden)]
pub use crate::config::TraceConfig;
pub use weir_server::telemetry::{MeteredStore, activity, metrics, peer_bytes, requests};

/// A consumer of events and spans, with a filter of its own.
type BoxedLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// Log and traces of the process.
pub struct Telemetry {
    traces: Option<Traces>,
}

impl Telemetry {
    /// Starts them for the whole process. Call it within the Tokio runtime that is to
    /// carry the connection to the collector.
    pub fn start(config: &Config) -> anyhow::Result<Self> {
        let traces = Traces::start(&config.trace, &config.node.name)?;
        let mut layers = vec![log::layer(&config.log)];
        layers.extend(traces.as_ref().map(Traces::layer));
        // An error means that the process logs already, as in tests.
        let installed = tracing_subscriber::registry().with(layers).try_init();
        if installed.is_ok() {
            log::start_writer()?;
        }
        Ok(Self { traces })
    }

    /// Exports the last spans. Blocks, for a second at most.
    pub fn stop(self) {
        if let Some(traces) = self.traces {
            traces.stop();
        }
    }
}

/// Writes the remaining log lines, and then the error with which the process ends, if any.
/// Blocks, for a second at most.
pub(crate) fn finish_log(error: Option<&anyhow::Error>) {
    log::summarise();
    if let Some(error) = error {
        log::write_line(&format!("weir: {error:#}"));
    }
    log::flush();
}
