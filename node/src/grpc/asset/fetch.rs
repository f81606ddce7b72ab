//! Remote Asset Fetch service (`build.bazel.remote.asset.v1.Fetch`).
//!
//! It finds only assets that were pushed, and downloads nothing from their origin. A
//! miss is NOT_FOUND and nothing else: clients give up on any other code.

use tonic::{Request, Response, Status};
use weir_cluster::state::RefKind;
use weir_proto::{
    asset::{
        FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
        fetch_server,
    },
    rpc,
};

use super::{hit, ref_names, whole_seconds};
use crate::{
    grpc::arguments::{connection, digest_function},
    listen::caller::Caller,
    service::{
        reapi_digest::to_wire,
        refs::{Hit, RefFinder, RefNames},
    },
};

/// The Fetch service.
pub(crate) struct Fetch {
    finder: RefFinder,
}

impl Fetch {
    pub(crate) fn new(finder: RefFinder) -> Self {
        Self { finder }
    }

    /// Validates the other arguments, and finds the first ref that may be shown.
    async fn find(
        &self,
        caller: &Caller,
        names: &RefNames<'_>,
        oldest: Option<&prost_types::Timestamp>,
    ) -> Result<Hit, Status> {
        let oldest = oldest.map(|time| whole_seconds(time, "oldest_content_accepted"));
        let found = self.finder.find(caller, names, oldest.transpose()?).await?;
        hit(found, "no asset under these URIs and qualifiers")
    }
}

fn timestamp(seconds: u64) -> Option<prost_types::Timestamp> {
    let seconds = i64::try_from(seconds).ok()?;
    Some(prost_types::Timestamp { seconds, nanos: 0 })
}

#[tonic::async_trait]
impl fetch_server::Fetch for Fetch {
    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<FetchBlobResponse>, Status> {
        let connection = connection(request.extensions())?;
        let FetchBlobRequest {
            instance_name,
            oldest_content_accepted: oldest,
            mut uris,
            qualifiers,
            digest_function: function,
            ..
        } = request.into_inner();
        let (scope, names) = ref_names(RefKind::Blob, instance_name, &uris, &qualifiers)?;
        let caller = connection.within(scope);
        let caller = caller.hashing_by(digest_function(function)?);
        let hit = self.find(&caller, &names, oldest.as_ref()).await?;
        Ok(Response::new(FetchBlobResponse {
            status: Some(rpc::Status::default()),
            uri: uris.swap_remove(hit.index),
            qualifiers,
            expires_at: hit.expires_at.and_then(timestamp),
            blob_digest: Some(to_wire(hit.value.digest)),
            digest_function: hit.value.digest.space.function as i32,
        }))
    }

    async fn fetch_directory(
        &self,
        request: Request<FetchDirectoryRequest>,
    ) -> Result<Response<FetchDirectoryResponse>, Status> {
        let connection = connection(request.extensions())?;
        let FetchDirectoryRequest {
            instance_name,
            oldest_content_accepted: oldest,
            mut uris,
            qualifiers,
            digest_function: function,
            ..
        } = request.into_inner();
        let (scope, names) = ref_names(RefKind::Directory, instance_name, &uris, &qualifiers)?;
        let caller = connection.within(scope);
        let caller = caller.hashing_by(digest_function(function)?);
        let hit = self.find(&caller, &names, oldest.as_ref()).await?;
        Ok(Response::new(FetchDirectoryResponse {
            status: Some(rpc::Status::default()),
            uri: uris.swap_remove(hit.index),
            qualifiers,
            expires_at: hit.expires_at.and_then(timestamp),
            root_directory_digest: Some(to_wire(hit.value.digest)),
            digest_function: hit.value.digest.space.function as i32,
        }))
    }
}
