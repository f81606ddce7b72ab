//! Export of traces by OTLP over gRPC, to the collector that `[trace]` names.
//!
//! ```text
//!   span ends ─► queue ─► a thread of its own ─► collector
//! ```
//!
//! The export never delays or fails a request. Spans are dropped if the queue is full or the
//! collector rejects them. [`trace_context`] propagates a trace to other nodes.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::Context;
use opentelemetry::{
    KeyValue,
    propagation::TextMapPropagator,
    trace::{TraceContextExt, TracerProvider},
};
use opentelemetry_otlp::WithExportConfig;
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    propagation::TraceContextPropagator,
    trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter},
};
use tracing::{Level, Metadata, Span, info, level_filters::LevelFilter, warn};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{Layer, filter::filter_fn};
use weir_replication::peer::trace_context;

use super::BoxedLayer;
use crate::config::TraceConfig;

/// Timeout for exporting one batch of spans, including retries.
const EXPORT_DEADLINE: Duration = Duration::from_secs(5);

/// Time allowed for exporting the remaining spans when the process stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the running trace exporter.
pub(super) struct Traces {
    provider: SdkTracerProvider,
}

impl Traces {
    /// Starts exporting traces for the node named `node`. Returns `None` if no collector is
    /// configured.
    pub(super) fn start(config: &TraceConfig, node: &str) -> anyhow::Result<Option<Self>> {
        if config.collector.is_empty() {
            return Ok(None);
        }
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_endpoint(&config.collector)
            .with_timeout(EXPORT_DEADLINE)
            .build()
            .context("cannot export traces to trace.collector")?;
        let resource = Resource::builder()
            .with_service_name("weir")
            .with_attribute(KeyValue::new("service.instance.id", node.to_owned()))
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
        let sampled = Sampler::TraceIdRatioBased(config.sample_ratio);
        let provider = SdkTracerProvider::builder()
            .with_resource(resource.build())
            .with_sampler(Sampler::ParentBased(Box::new(sampled)))
            .with_batch_exporter(LoggedExporter {
                inner: exporter,
                fails: AtomicBool::new(false),
            })
            .build();
        trace_context::set_source(context_of);
        Ok(Some(Self { provider }))
    }

    /// Returns a layer that exports Weir's own spans, with the warnings and errors that were logged
    /// in them.
    pub(super) fn layer(&self) -> BoxedLayer {
        let is_ours = |what: &Metadata<'_>| {
            what.target().starts_with("weir_") && (what.is_span() || *what.level() <= Level::WARN)
        };
        tracing_opentelemetry::layer()
            .with_tracer(self.provider.tracer("weir"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_context_activation(false)
            .with_filter(filter_fn(is_ours).with_max_level_hint(LevelFilter::DEBUG))
            .boxed()
    }

    pub(super) fn stop(self) {
        // Spans that are not sent in time are lost.
        let _ = self.provider.shutdown_with_timeout(STOP_TIMEOUT);
    }
}

/// Returns the `traceparent` header for a span, or `None` if the span is not sampled.
fn context_of(span: &Span) -> Option<String> {
    let context = span.context();
    if !context.span().span_context().is_sampled() {
        return None;
    }
    let mut fields = HashMap::new();
    TraceContextPropagator::new().inject_context(&context, &mut fields);
    fields.remove(trace_context::KEY)
}

/// An exporter that logs when exports start failing and when they recover.
#[derive(Debug)]
struct LoggedExporter {
    inner: opentelemetry_otlp::SpanExporter,
    fails: AtomicBool,
}

impl SpanExporter for LoggedExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exported = self.inner.export(batch).await;
        let failed_before = self.fails.swap(exported.is_err(), Ordering::Relaxed);
        match &exported {
            Err(error) if !failed_before => {
                warn!(%error, "the collector rejects traces; they are dropped until it accepts them");
            }
            Ok(()) if failed_before => info!("the collector accepts traces again"),
            _ => {}
        }
        exported
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
