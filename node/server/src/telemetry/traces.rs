//! The trace of a request's caller.

use std::collections::HashMap;

use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use weir_replication::peer::trace_context;

/// `true` if the caller of a request traces it.
pub(super) fn is_traced(headers: &HeaderMap) -> bool {
    headers.contains_key(trace_context::KEY)
}

/// Makes a span a part of its caller's trace, if the caller names one.
pub(super) fn continue_trace(span: &Span, headers: &HeaderMap) {
    let Some(parent) = headers.get(trace_context::KEY) else {
        return;
    };
    if let (false, Ok(parent)) = (span.is_disabled(), parent.to_str()) {
        let fields = HashMap::from([(trace_context::KEY.to_owned(), parent.to_owned())]);
        // An error means that this span is for the log alone.
        let _ = span.set_parent(TraceContextPropagator::new().extract(&fields));
    }
}
