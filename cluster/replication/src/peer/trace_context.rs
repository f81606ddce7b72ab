//! Trace context of calls between nodes: the `traceparent` header of W3C Trace Context.
//!
//! Spans come from `tracing`, and only get ids that other processes can refer to when they are
//! exported. A process that exports spans therefore registers a function that finds those ids, with
//! [`set_source`]. Like the `tracing` subscriber, the source is global. Without one, calls carry no
//! context, and the only cost is checking for it.

use std::sync::OnceLock;

use tonic::metadata::MetadataMap;
use tracing::Span;

/// Metadata key of the trace context.
pub const KEY: &str = "traceparent";

/// A function that returns a span's context as a `traceparent` header value, or `None` if the span
/// is not exported.
pub type ContextSource = fn(&Span) -> Option<String>;

static SOURCE: OnceLock<ContextSource> = OnceLock::new();

/// Sets the process-wide source of trace contexts. Only the first call has an effect.
pub fn set_source(source: ContextSource) {
    let _ = SOURCE.set(source);
}

/// Returns `true` if the span is exported.
pub fn is_exported(span: &Span) -> bool {
    context_of(span).is_some()
}

/// Adds the context of the current span to the metadata of a call.
pub(super) fn add(metadata: &mut MetadataMap) {
    if SOURCE.get().is_some()
        && let Some(context) = context_of(&Span::current())
        && let Ok(value) = context.parse()
    {
        metadata.insert(KEY, value);
    }
}

fn context_of(span: &Span) -> Option<String> {
    SOURCE.get()?(span)
}
