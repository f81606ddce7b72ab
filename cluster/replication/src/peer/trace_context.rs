//! Trace context of calls between nodes: the `traceparent` header of W3C Trace Context.
//!
//! Spans are those of `tracing`. Only what exports them gives them the ids that other
//! processes can refer to, so a process that exports them says how to find these, with
//! [`set_source`]. There is one source for the process, as there is one subscriber of
//! `tracing`; without it, calls carry no context, and cost no more than a look at it.

use std::sync::OnceLock;

use tonic::metadata::MetadataMap;
use tracing::Span;

/// Metadata key of the context.
pub const KEY: &str = "traceparent";

/// Function that returns the context of a span, as the header has it; none if the span
/// is not exported.
pub type ContextSource = fn(&Span) -> Option<String>;

static SOURCE: OnceLock<ContextSource> = OnceLock::new();

/// Sets the source of contexts, once for the process.
pub fn set_source(source: ContextSource) {
    let _ = SOURCE.set(source);
}

/// `true` if a span is exported.
#[doc(hidden)]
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
