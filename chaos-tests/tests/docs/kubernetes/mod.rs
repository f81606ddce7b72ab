//! The Helm chart, the manifest rendered from it, and `deploy/kubernetes/upgrade`.
//!
//! ```text
//!  chart      helm alone: lint, the values schema, the rendered objects
//!  installs   + control_plane: etcd, the API server and the StatefulSet controller
//!  upgrades   + kubelet, sandbox: each pod is a real node in namespaces of its own (needs root)
//! ```

mod chart;
mod control_plane;
mod installs;
mod kubelet;
mod sandbox;
mod tools;
mod upgrades;

/// Paths in the repository.
const CHART: &str = "deploy/helm/weir";
const MANIFEST: &str = "deploy/kubernetes/three-zones.yaml";
const UPGRADE: &str = "deploy/kubernetes/upgrade";
const RELEASED_MANIFEST: &str = "chaos-tests/tests/docs/kubernetes/three-zones-1.1.0.yaml";
const ALL_VALUES: &str = "chaos-tests/tests/docs/kubernetes/all-values.yaml";
