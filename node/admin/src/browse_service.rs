//! The gRPC service behind `weir ref files`, `log`, `get` and `diff`, on the admin port and on the
//! client ports.

use std::sync::Arc;

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, service::interceptor::InterceptedService};
use weir_core::{Digest, types::digest};
use weir_listener::listen::admission::Limits;
use weir_metadata::{RefKind, refs::artifact_name::ArtifactName};
use weir_proto::cluster::{
    FindArtifactsRequest, FindArtifactsResponse, FindPreviousRequest, FoundArtifact,
    PeekBlobsRequest, PreviousValue, ReadBlobsResponse,
    browse_server::{Browse, BrowseServer},
};
use weir_protocols::grpc::{arguments::connection, with_permit};
use weir_reapi::inspect::{self, BATCH_BLOBS, BATCH_BYTES, Source, Target};
use weir_web::browse::{Browser, Instance, catalog::Selector};

use crate::{Admit, service::reject_web_pages, to_status};

const MAX_ARTIFACTS: usize = 1_000;

/// Maximum number of concurrent searches on one port. Further searches wait.
const MAX_CONCURRENT_SEARCHES: usize = 4;

type Pieces = BoxStream<'static, Result<ReadBlobsResponse, Status>>;

pub struct BrowseService {
    browser: Arc<Browser>,
    limits: Arc<Limits>,
    search_permits: Semaphore,
}

impl BrowseService {
    pub fn server(
        browser: &Arc<Browser>,
        limits: &Arc<Limits>,
    ) -> InterceptedService<BrowseServer<Self>, Admit> {
        let service = Self {
            browser: Arc::clone(browser),
            limits: Arc::clone(limits),
            search_permits: Semaphore::new(MAX_CONCURRENT_SEARCHES),
        };
        BrowseServer::with_interceptor(service, |request| {
            reject_web_pages(&request).map(|()| request)
        })
    }
}

#[tonic::async_trait]
impl Browse for BrowseService {
    async fn find_artifacts(
        &self,
        request: Request<FindArtifactsRequest>,
    ) -> Result<Response<FindArtifactsResponse>, Status> {
        let viewer = connection(request.extensions())?;
        let FindArtifactsRequest {
            instance,
            project,
            element,
            key,
        } = request.into_inner();
        let instance = self.browser.instance(&viewer, &instance)?;
        if element.is_empty() && key.is_empty() {
            return Err(Status::invalid_argument("specify an element or a key"));
        }
        let selector = Selector {
            project,
            element,
            key,
        };
        let _permit = self.search_permits.acquire().await;
        let found = instance.select(&selector).await.map_err(to_status)?;
        if found.is_partial {
            let text = "too many artifacts match; give the start of a key";
            return Err(Status::resource_exhausted(text));
        }
        let found = found.listed.into_iter().take(MAX_ARTIFACTS);
        let artifacts = found.map(|mut artifact| {
            let (Target::Message(blob) | Target::Directory(blob)) = artifact.target;
            FoundArtifact {
                name: artifact.names.swap_remove(0),
                digest: digest::pack(&[blob]).into(),
                buildstream1: matches!(artifact.target, Target::Directory(_)),
            }
        });
        let artifacts = artifacts.collect();
        Ok(Response::new(FindArtifactsResponse { artifacts }))
    }

    async fn find_previous(
        &self,
        request: Request<FindPreviousRequest>,
    ) -> Result<Response<PreviousValue>, Status> {
        let viewer = connection(request.extensions())?;
        let FindPreviousRequest {
            instance: name,
            entry,
        } = request.into_inner();
        let instance = self.browser.instance(&viewer, &name)?;
        let Some((key, old)) = instance.replaced_by(entry).map_err(to_status)? else {
            return Err(Status::not_found(format!(
                "the history has no entry {entry} that replaced or removed a ref in instance {name:?}"
            )));
        };
        Ok(Response::new(PreviousValue {
            artifact: ArtifactName::of(&key)
                .map(|name| name.to_string())
                .unwrap_or_default(),
            digest: digest::pack(&[old.value.digest]).into(),
            directory: key.kind != RefKind::Blob,
        }))
    }

    type PeekBlobsStream = Pieces;

    async fn peek_blobs(
        &self,
        request: Request<PeekBlobsRequest>,
    ) -> Result<Response<Pieces>, Status> {
        let viewer = connection(request.extensions())?;
        let request = request.into_inner();
        let instance = self.browser.instance(&viewer, &request.instance)?;
        let blobs = digest::unpack(&request.digests);
        let blobs = blobs.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let bytes = blobs
            .iter()
            .fold(0, |sum, digest| digest.size.saturating_add(sum));
        if blobs.len() > 1 && (blobs.len() > BATCH_BLOBS || bytes > BATCH_BYTES) {
            return Err(Status::invalid_argument(format!(
                "request one blob, or at most {BATCH_BLOBS} with {BATCH_BYTES} bytes in total"
            )));
        }
        let share = self
            .limits
            .responses
            .share_of(&viewer.caller(instance.name())?);
        let permit = share.acquire(2 * bytes.min(BATCH_BYTES)).await?;
        let pieces = pieces(&instance, &blobs).await?;
        Ok(with_permit(pieces, permit))
    }
}

async fn pieces(instance: &Instance, blobs: &[Digest]) -> Result<Pieces, inspect::Error> {
    let piece = |data, ends| {
        Ok(ReadBlobsResponse {
            data,
            ends,
            uncompressed_bytes: 0,
        })
    };
    if let [blob] = blobs {
        let content = instance.open(*blob).await?.err_into();
        let content = content.and_then(move |data| async move { piece(data, false) });
        let end = stream::iter([piece(Default::default(), true)]);
        return Ok(content.chain(end).boxed());
    }
    let contents = stream::iter(instance.read(blobs).await?);
    Ok(contents.map(move |data| piece(data, true)).boxed())
}
