//! The `[trace]` section of `weir.toml`.

use serde::{Deserialize, Serialize};

/// `[trace]`: settings for exporting traces to an OpenTelemetry collector.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TraceConfig {
    /// URL of an OpenTelemetry collector that accepts OTLP over gRPC, such as `http://host:4317`.
    /// If empty, no traces are exported.
    pub collector: String,
    /// Share of the requests that are traced, from 0 to 1. A request with a `traceparent`
    /// follows the sampling decision of its client instead.
    pub sample_ratio: f64,
}

impl Default for TraceConfig {
    fn default() -> Self {
        Self {
            collector: String::new(),
            sample_ratio: 0.01,
        }
    }
}

impl TraceConfig {
    /// Returns the keys that have invalid values, each with what was expected.
    pub(super) fn faults(&self) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        let url = self.collector.parse::<http::Uri>();
        let is_usable = |url: &http::Uri| url.scheme_str() == Some("http") && url.port().is_some();
        if !self.collector.is_empty() && !url.as_ref().is_ok_and(is_usable) {
            let message = format!("{:?}: expected http://host:port", self.collector);
            faults.push(("trace.collector", message));
        }
        if !(0.0..=1.0).contains(&self.sample_ratio) {
            let message = format!("{}: expected a number from 0 to 1", self.sample_ratio);
            faults.push(("trace.sample_ratio", message));
        }
        faults
    }
}
