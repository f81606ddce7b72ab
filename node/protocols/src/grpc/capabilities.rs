//! Capabilities service (`build.bazel.remote.execution.v2.Capabilities`).

use tonic::{Request, Response, Status, metadata::MetadataValue};
use weir_auth::access::Permission;
use weir_cache::{settings::ClusterSettings, split::Splitter};
use weir_core::DigestFunction;
use weir_listener::{
    config::{ANNOUNCED_BATCH_BYTES, ApiConfig},
    listen::via::{CLUSTER_KEY, LOOP_KEY},
};
use weir_proto::{
    reapi::{
        ActionCacheUpdateCapabilities, CacheCapabilities, FastCdc2020Params,
        GetCapabilitiesRequest, ServerCapabilities, capabilities_server, compressor,
        symlink_absolute_path_strategy,
    },
    semver::SemVer,
};
use weir_replication::chunking::AVERAGE_CHUNK_BYTES;

use super::arguments::caller;

/// Response headers that report the caller's identity and its permission in the requested instance.
/// `weir whoami` reads them.
pub const CALLER_KEY: &str = "weir-caller";
pub const MAY_KEY: &str = "weir-may";

/// The Capabilities service.
pub(crate) struct Capabilities {
    max_blob_bytes: i64,
    /// Compressors to announce. Some clients start to compress as soon as a compressor is
    /// announced.
    compressors: Vec<i32>,
    splitter: Splitter,
    settings: ClusterSettings,
}

impl Capabilities {
    pub(crate) fn new(config: &ApiConfig, splitter: Splitter, settings: ClusterSettings) -> Self {
        Self {
            settings,
            splitter,
            max_blob_bytes: i64::try_from(config.max_blob_bytes).unwrap_or(i64::MAX),
            compressors: if config.compression {
                vec![compressor::Value::Zstd as i32]
            } else {
                Vec::new()
            },
        }
    }
}

#[tonic::async_trait]
impl capabilities_server::Capabilities for Capabilities {
    async fn get_capabilities(
        &self,
        request: Request<GetCapabilitiesRequest>,
    ) -> Result<Response<ServerCapabilities>, Status> {
        let caller = caller(&request, &request.get_ref().instance_name)?;
        let version = |minor| {
            Some(SemVer {
                major: 2,
                minor,
                ..SemVer::default()
            })
        };
        // Also announced to callers that may not upload: Bazel disables its cache unless both calls
        // are offered.
        let chunking = self.splitter.is_available();
        let mut response = Response::new(ServerCapabilities {
            cache_capabilities: Some(CacheCapabilities {
                digest_functions: digest_functions(caller.keyspace().function),
                action_cache_update_capabilities: Some(ActionCacheUpdateCapabilities {
                    // Bazel before version 6 learns from this field whether it may upload.
                    update_enabled: caller.may() >= Some(Permission::Push),
                }),
                cache_priority_capabilities: None,
                max_batch_total_size_bytes: ANNOUNCED_BATCH_BYTES as i64,
                symlink_absolute_path_strategy: symlink_absolute_path_strategy::Value::Allowed
                    as i32,
                supported_compressors: self.compressors.clone(),
                supported_batch_update_compressors: self.compressors.clone(),
                max_cas_blob_size_bytes: self.max_blob_bytes,
                split_blob_support: chunking,
                splice_blob_support: chunking,
                fast_cdc_2020_params: chunking.then_some(FastCdc2020Params {
                    avg_chunk_size_bytes: AVERAGE_CHUNK_BYTES,
                    seed: 0,
                }),
                rep_max_cdc_params: None,
            }),
            // Left out, not set to "disabled", which is fatal to Buck2.
            execution_capabilities: None,
            deprecated_api_version: None,
            // Bazel 4 rejects any version range that does not begin at 2.0.
            low_api_version: version(0),
            // 2.13 replaces SplitBlob and SpliceBlob with two streaming calls.
            high_api_version: version(12),
        });
        let may = caller.may().map_or("nothing", Permission::name);
        for (key, value) in [
            (CALLER_KEY, ascii(&caller.identity())),
            (MAY_KEY, may.into()),
        ] {
            if let Ok(value) = value.parse() {
                response.metadata_mut().insert(key, value);
            }
        }
        // Only the cluster id reveals that a URL leads back to this cluster, for example through a
        // load balancer.
        let cluster = self.settings.cluster();
        if cluster.is_some_and(|cluster| caller.via().contains(cluster)) {
            let yes = MetadataValue::from_static("1");
            response.metadata_mut().insert(LOOP_KEY, yes);
        }
        let cluster = cluster.filter(|_| !caller.via().clusters().is_empty());
        if let Some(Ok(id)) = cluster.map(|cluster| cluster.to_string().parse()) {
            response.metadata_mut().insert(CLUSTER_KEY, id);
        }
        Ok(response)
    }
}

/// Escapes a name for gRPC metadata, which must be ASCII without a trailing space. The escapes are
/// those of TOML, so that the name can be copied into an access rule.
fn ascii(name: &str) -> String {
    let escape = |(at, c): (usize, char)| match u32::from(c) {
        0x21..=0x7e => c.to_string(),
        0x20 if at + 1 < name.len() => c.to_string(),
        code @ ..=0xffff => format!("\\u{code:04x}"),
        code => format!("\\U{code:08x}"),
    };
    name.char_indices().map(escape).collect()
}

/// Returns the Protobuf numbers of all digest functions, with the instance's default first.
fn digest_functions(own: DigestFunction) -> Vec<i32> {
    let mut functions = DigestFunction::ALL;
    functions.sort_by_key(|function| *function != own);
    functions.map(|function| function as i32).to_vec()
}
