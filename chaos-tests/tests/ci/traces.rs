//! Traces, as a collector receives them from the nodes of a cluster.
//!
//! Protects: a trace follows a push to every node that takes part in it; an unreachable collector
//! fails no request.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value::Value,
    trace::v1::{ResourceSpans, Span},
};
use tokio::{net::TcpListener, runtime::Runtime};
use tonic::{
    Request, Response, Status,
    transport::{Channel, Server, server::TcpIncoming},
};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Node, Options},
        ports,
        wait::until,
    },
    workloads::{load::content::Digest, requests},
};
use weir_proto::{
    asset::push_client::PushClient,
    reapi::content_addressable_storage_client::ContentAddressableStorageClient,
};

const TIMEOUT: Duration = Duration::from_secs(120);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CLIENT_SPAN: &str = "b7ad6b7169203331";

/// A collector that records the spans of each node.
#[derive(Clone, Default)]
struct Collector {
    spans: Arc<Mutex<Vec<(String, Span)>>>,
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for of_node in request.into_inner().resource_spans {
            let node = node_of(&of_node);
            let spans = of_node
                .scope_spans
                .into_iter()
                .flat_map(|scope| scope.spans);
            let spans = spans.map(|span| (node.clone(), span));
            self.spans.lock().unwrap().extend(spans);
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn node_of(spans: &ResourceSpans) -> String {
    let attributes = &spans.resource.as_ref().unwrap().attributes;
    let node = attributes
        .iter()
        .find(|known| known.key == "service.instance.id");
    match node
        .unwrap()
        .value
        .as_ref()
        .unwrap()
        .value
        .as_ref()
        .unwrap()
    {
        Value::StringValue(name) => name.clone(),
        other => panic!("{other:?}"),
    }
}

impl Collector {
    /// Serves on a free port, and returns the URL.
    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let service = TraceServiceServer::new(self.clone());
        let server = Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        url
    }
}

/// Returns a request with the trace context of a client.
fn traced<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let context = format!("00-{TRACE}-{CLIENT_SPAN}-01").parse().unwrap();
    request.metadata_mut().insert("traceparent", context);
    request
}

/// Uploads a blob and pushes a ref to it.
async fn push(node: &Node) -> Result<()> {
    let channel = Channel::from_shared(node.client.clone())?.connect().await?;
    let data = b"a blob that is pushed";
    let digest = Digest::of(data);
    let upload = requests::batch_update(&[(digest, data.to_vec().into())]);
    let mut cas = ContentAddressableStorageClient::new(channel.clone());
    cas.batch_update_blobs(traced(upload)).await?;
    let push = requests::push(&["urn:test:traced"], digest);
    PushClient::new(channel).push_blob(traced(push)).await?;
    Ok(())
}

/// Returns options for nodes that export to a collector, and sample this fraction of their own
/// traces.
fn traced_nodes(nodes: usize, collector: &str, sample_ratio: f64) -> Options {
    let mut options = Options {
        nodes,
        ..Options::plain()
    };
    options.settings.extend([
        format!("trace.collector={collector}"),
        format!("trace.sample_ratio={sample_ratio:?}"),
    ]);
    options
}

fn hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn one_trace_follows_a_push_to_its_owners_and_into_raft() {
    Trial::run("traces", TIMEOUT, |trial| {
        let runtime = Runtime::new()?;
        let collector = Collector::default();
        let url = runtime.block_on(collector.serve());
        // With a ratio of 0, nodes trace only the requests that a client traces.
        let mut fleet = Fleet::on_loopback(trial, traced_nodes(3, &url, 0.0))?;
        let leader = fleet.wait_leader()?;
        let gateway = (leader + 1) % 3;
        runtime.block_on(push(fleet.node(gateway)))?;
        let leader = fleet.node(leader).name.clone();
        let gateway = fleet.node(gateway).name.clone();
        // A node exports its remaining spans before it exits.
        for node in 0..3 {
            fleet.stop(node)?;
        }

        let spans = collector.spans.lock().unwrap();
        let all: Vec<_> = spans
            .iter()
            .map(|(node, span)| format!("{node} {}", span.name))
            .collect();
        ensure!(spans.iter().all(|(_, span)| hex(&span.trace_id) == TRACE));
        let on = |name: &str| -> BTreeSet<&str> {
            let matching = spans.iter().filter(|(_, span)| span.name == name);
            matching.map(|(node, _)| node.as_str()).collect()
        };
        ensure!(on("Push/PushBlob") == [&*gateway].into(), "{all:#?}");
        ensure!(on("write_copies") == [&*gateway].into(), "{all:#?}");
        let owners = on("Peer/PutBatch");
        ensure!(
            !owners.is_empty() && !owners.contains(&*gateway),
            "{all:#?}"
        );
        ensure!(on("Raft/Forward") == [&*leader].into(), "{all:#?}");
        ensure!(on("propose_as_leader") == [&*leader].into(), "{all:#?}");
        // The parent of each span is another exported span or the client's span.
        let ids: BTreeSet<_> = spans.iter().map(|(_, span)| hex(&span.span_id)).collect();
        for (node, span) in spans.iter() {
            let parent = hex(&span.parent_span_id);
            let is_known = parent == CLIENT_SPAN || ids.contains(&parent);
            ensure!(is_known, "{node} {} has no parent in {all:#?}", span.name);
        }
        Ok(())
    });
}

#[test]
fn an_unreachable_collector_does_not_fail_requests() {
    Trial::run("traces-lost", TIMEOUT, |trial| {
        let runtime = Runtime::new()?;
        // The port is reserved, so that no concurrent test listens on it.
        let [unused] = ports::free()?;
        let url = format!("http://{unused}");
        let mut fleet = Fleet::on_loopback(trial, traced_nodes(1, &url, 1.0))?;
        runtime.block_on(push(fleet.node(0)))?;
        until("a warning about the collector", STEP_TIMEOUT, || {
            let log = std::fs::read_to_string(fleet.node(0).log()).context("no log")?;
            Ok(log.contains("the collector rejects traces").then_some(()))
        })?;
        runtime.block_on(push(fleet.node(0)))?;
        fleet.stop(0)
    });
}
