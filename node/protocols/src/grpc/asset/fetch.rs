//! Remote Asset Fetch service (`build.bazel.remote.asset.v1.Fetch`).
//!
//! A miss is always NOT_FOUND, because clients give up on any other code. If a download was
//! attempted, the origin's failure is returned in the `status` field of the response, as the
//! protocol prescribes. Bazel gets NOT_FOUND in that case too: many of its releases ignore the
//! field and create an empty file.

use std::time::Duration;

use http::HeaderMap;
use tonic::{Request, Response, Status};
use weir_cache::{
    downloads::{Asset, AssetRequest, DownloadError, Downloads, is_header},
    refs::RefLookup,
};
use weir_core::types::instance_name::InstanceScope;
use weir_listener::listen::{
    caller::Caller,
    metadata::{self, Metadata},
};
use weir_metadata::RefKind;
use weir_proto::{
    asset::{
        FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
        Qualifier, fetch_server,
    },
    rpc,
};
use weir_reapi::digest::to_wire;

use super::{hit, ref_names, whole_seconds};
use crate::grpc::{
    arguments::{connection, digest_function},
    status::of_download,
};

const MISS: &str = "no asset under these URIs and qualifiers";

/// The Remote Asset Fetch service, which looks up refs and downloads files.
pub(crate) struct Fetch {
    downloads: Downloads,
}

impl Fetch {
    pub(crate) fn new(downloads: Downloads) -> Self {
        Self { downloads }
    }

    /// Looks up a blob by checksum, then by ref, and downloads it from its origin if both miss.
    async fn blob(
        &self,
        caller: &Caller,
        request: &AssetRequest<'_>,
        timeout: Option<Duration>,
    ) -> Result<Result<Asset, DownloadError>, Status> {
        if let Some(asset) = self.downloads.find_by_checksum(caller, request).await {
            return Ok(Ok(asset));
        }
        let found = self.downloads.find_ref(caller, request).await?;
        if !matches!(found, RefLookup::Hit(_))
            && let Some(outcome) = self.downloads.download(caller, request, timeout).await?
        {
            return Ok(outcome);
        }
        Ok(Ok(hit(found, MISS)?.into()))
    }
}

#[tonic::async_trait]
impl fetch_server::Fetch for Fetch {
    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<FetchBlobResponse>, Status> {
        let connection = connection(request.extensions())?;
        let (headers, _, request) = request.into_parts();
        let FetchBlobRequest {
            instance_name,
            timeout,
            oldest_content_accepted: oldest,
            mut uris,
            mut qualifiers,
            digest_function: function,
        } = request;
        if uris.is_empty() {
            connection.note(|noted| noted.is_probe = true);
        }
        let (scope, request) =
            asset_request(RefKind::Blob, instance_name, &uris, &mut qualifiers, oldest)?;
        let caller = connection.within(scope);
        let caller = caller.hashing_by(digest_function(function)?);
        // Zero and negative durations count as unset.
        let timeout = timeout.and_then(|timeout| Duration::try_from(timeout).ok());
        let timeout = timeout.filter(|timeout| !timeout.is_zero());
        Ok(Response::new(
            match self.blob(&caller, &request, timeout).await? {
                Ok(asset) => FetchBlobResponse {
                    status: Some(rpc::Status::default()),
                    uri: uris.swap_remove(asset.index),
                    qualifiers,
                    expires_at: asset.expires_at.and_then(timestamp),
                    blob_digest: Some(to_wire(asset.digest)),
                    digest_function: asset.digest.space.function as i32,
                },
                Err(DownloadError::Origins(failures)) if is_bazel(headers.as_ref()) => {
                    return Err(Status::not_found(of_download(&failures).message));
                }
                Err(DownloadError::Origins(failures)) => FetchBlobResponse {
                    status: Some(of_download(&failures)),
                    uri: uris.swap_remove(failures.main().map_or(0, |(index, _)| index)),
                    ..FetchBlobResponse::default()
                },
                Err(DownloadError::Busy(busy)) => return Err(busy.into()),
                Err(DownloadError::Store(error)) => return Err(error.into()),
            },
        ))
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
            mut qualifiers,
            digest_function: function,
            ..
        } = request.into_inner();
        let (scope, request) = asset_request(
            RefKind::Directory,
            instance_name,
            &uris,
            &mut qualifiers,
            oldest,
        )?;
        let caller = connection.within(scope);
        let caller = caller.hashing_by(digest_function(function)?);
        let hit = hit(self.downloads.find_ref(&caller, &request).await?, MISS)?;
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

/// Validates the arguments of a fetch. Removes the header qualifiers from `qualifiers`, because the
/// response echoes that list.
fn asset_request<'a>(
    kind: RefKind,
    instance: String,
    uris: &'a [String],
    qualifiers: &mut Vec<Qualifier>,
    oldest: Option<prost_types::Timestamp>,
) -> Result<(InstanceScope, AssetRequest<'a>), Status> {
    let (scope, names) = ref_names(kind, instance, uris, qualifiers)?;
    let headers = qualifiers.extract_if(.., |qualifier| is_header(&qualifier.name));
    let oldest = oldest.map(|time| whole_seconds(&time, "oldest_content_accepted"));
    let request = AssetRequest {
        names,
        headers: headers
            .map(|qualifier| (qualifier.name, qualifier.value))
            .collect(),
        oldest: oldest.transpose()?,
    };
    Ok((scope, request))
}

fn is_bazel(headers: &HeaderMap) -> bool {
    let message = metadata::message(metadata::header(headers));
    Metadata::of(&message).tool().split(' ').next() == Some("bazel")
}

fn timestamp(seconds: u64) -> Option<prost_types::Timestamp> {
    let seconds = i64::try_from(seconds).ok()?;
    Some(prost_types::Timestamp { seconds, nanos: 0 })
}
