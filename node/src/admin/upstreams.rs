//! Admin calls for upstreams.

use tonic::Status;
use weir_cluster::state::upstreams::Upstream;
use weir_proto::cluster::{self as proto, AddUpstreamRequest, ListUpstreamsResponse};

use super::Admin;

impl Admin {
    pub(super) async fn add_upstream(
        &self,
        _request: AddUpstreamRequest,
    ) -> Result<String, Status> {
        Err(Status::unimplemented("SKELETON"))
    }

    pub(super) async fn remove_upstream(&self, _name: String) -> Result<String, Status> {
        Err(Status::unimplemented("SKELETON"))
    }

    pub(super) async fn list_upstreams(&self, _check: bool) -> ListUpstreamsResponse {
        ListUpstreamsResponse::default()
    }
}

pub(crate) fn to_message(name: String, upstream: Upstream) -> proto::Upstream {
    proto::Upstream {
        name,
        url: upstream.url,
        storage_url: upstream.storage_url,
        instance: upstream.instance,
        upstream_instance: upstream.upstream_instance,
        ca: upstream.ca,
        token_file: upstream.token_file,
        cert_file: upstream.cert_file,
        key_file: upstream.key_file,
        build_trees: upstream.build_trees,
        refresh_seconds: upstream.refresh_seconds,
        timeout_ms: upstream.timeout_ms,
        bytes_per_second: upstream.bytes_per_second,
    }
}

pub(crate) fn from_message(message: proto::Upstream) -> (String, Upstream) {
    let upstream = Upstream {
        url: message.url,
        storage_url: message.storage_url,
        instance: message.instance,
        upstream_instance: message.upstream_instance,
        ca: message.ca,
        token_file: message.token_file,
        cert_file: message.cert_file,
        key_file: message.key_file,
        build_trees: message.build_trees,
        refresh_seconds: message.refresh_seconds,
        timeout_ms: message.timeout_ms,
        bytes_per_second: message.bytes_per_second,
    };
    (message.name, upstream)
}
