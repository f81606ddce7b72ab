//! The Helm chart, the manifest rendered from it, and the scripts in `deploy/kubernetes`.
//!
//! ```text
//!  chart      helm alone: lint, the values schema, the rendered objects
//!  installs   + control_plane: etcd, the API server and the StatefulSet controller
//!  cluster    + the scheduler, a kubelet, containerd, kube-proxy and CoreDNS (needs root)
//! ```

mod chart;
mod cluster;
mod control_plane;
mod installs;
mod tools;

/// The pages whose commands run in `cluster`.
pub(crate) const PAGES: [&str; 2] = [INSTALLATION_PAGE, MAINTENANCE_PAGE];
const INSTALLATION_PAGE: &str = "docs/operations/kubernetes.md";
const MAINTENANCE_PAGE: &str = "docs/operations/kubernetes-maintenance.md";

/// Paths in the repository.
const CHART: &str = "deploy/helm/weir";
const MANIFEST: &str = "deploy/kubernetes/three-zones.yaml";
const UPGRADE: &str = "deploy/kubernetes/upgrade";
const MAINTENANCE: &str = "deploy/kubernetes/maintenance";
const RELEASED_MANIFEST: &str = "chaos-tests/tests/docs/kubernetes/three-zones-1.1.0.yaml";
const ALL_VALUES: &str = "chaos-tests/tests/docs/kubernetes/all-values.yaml";
