//! Health service (`grpc.health.v1`) of the client port.

use std::{sync::Arc, time::Duration};

use tonic_health::{ServingStatus, server::HealthReporter};
use weir_listener::readiness::Readiness;

/// Name of the service that reports SERVING only while the node also has a quorum, like
/// `/readyz/quorum`.
const QUORUM: &str = "weir.Quorum";

/// Interval at which the status of [`QUORUM`] is updated.
const QUORUM_INTERVAL: Duration = Duration::from_millis(200);

/// Status of the client port's services in `grpc.health.v1`.
#[derive(Clone)]
pub struct Health {
    reporter: HealthReporter,
    /// Names of the services, including the empty name that stands for all of them, and [`QUORUM`].
    names: Vec<&'static str>,
}

impl Health {
    pub(crate) fn new(reporter: HealthReporter, names: &[&'static str]) -> Self {
        let names = names.iter().copied().chain(["", QUORUM]).collect();
        Self { reporter, names }
    }

    /// Reports all services as serving once the node is ready, and `QUORUM` while the node has a
    /// quorum. Returns when the node stops.
    pub async fn follow(self, readiness: Arc<Readiness>) {
        if !readiness.wait().await {
            return;
        }
        let reporter = &self.reporter;
        for name in self.names.iter().filter(|name| **name != QUORUM) {
            reporter
                .set_service_status(*name, ServingStatus::Serving)
                .await;
        }
        let mut reported = ServingStatus::NotServing;
        while readiness.why_not().is_none() {
            let status = match readiness.why_no_quorum() {
                None => ServingStatus::Serving,
                Some(_) => ServingStatus::NotServing,
            };
            // Report only changes, because each update sends a message to every watcher.
            if status != reported {
                reporter.set_service_status(QUORUM, status).await;
                reported = status;
            }
            tokio::time::sleep(QUORUM_INTERVAL).await;
        }
    }

    /// Sets one status for all services.
    pub async fn set(&self, status: ServingStatus) {
        for name in &self.names {
            self.reporter.set_service_status(*name, status).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Request;
    use tonic_health::{
        pb::{HealthCheckRequest, health_server::Health as _},
        server::HealthService,
    };
    use weir_core::NodeId;
    use weir_metadata::{
        Settings,
        consensus::Consensus,
        placement::view,
        testing::{MemoryConsensus, member},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_quorum_service_follows_the_quorum() {
        let consensus = MemoryConsensus::founded(Settings::default(), vec![(NodeId(1), member(1))]);
        let consensus = Arc::new(consensus.unwrap());
        let view = view::watch(NodeId(1), consensus.state());
        let reporter = HealthReporter::new();
        let service = HealthService::from_health_reporter(reporter.clone());
        let health = Health::new(reporter, &[]);
        health.set(ServingStatus::NotServing).await;
        tokio::spawn(health.follow(Readiness::new(view, consensus.clone())));
        let is_serving = async |name: &str| {
            let request = Request::new(HealthCheckRequest {
                service: name.into(),
            });
            service.check(request).await.unwrap().into_inner().status == 1
        };
        for has_quorum in [false, true, false] {
            consensus.set_quorum(has_quorum);
            tokio::time::sleep(2 * QUORUM_INTERVAL).await;
            assert!(is_serving("").await);
            assert_eq!(is_serving("weir.Quorum").await, has_quorum);
        }
    }
}
