//! Continues the distributed trace of a request's caller.

use std::collections::HashMap;

use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use weir_replication::peer::trace_context;

/// Returns `true` if the request carries a trace context.
pub(super) fn is_traced(headers: &HeaderMap) -> bool {
    headers.contains_key(trace_context::KEY)
}

/// Attaches a span to the caller's trace, if the request carries a trace context.
pub(super) fn continue_trace(span: &Span, headers: &HeaderMap) {
    let Some(parent) = headers.get(trace_context::KEY) else {
        return;
    };
    if let (false, Ok(parent)) = (span.is_disabled(), parent.to_str()) {
        let fields = HashMap::from([(trace_context::KEY.to_owned(), parent.to_owned())]);
        // An error means that traces are not exported, and this span is only for the log.
        let _ = span.set_parent(TraceContextPropagator::new().extract(&fields));
    }
}
