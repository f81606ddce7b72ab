//! Remote Asset Push service (`build.bazel.remote.asset.v1.Push`).

use tonic::{Request, Response, Status};
use weir_cache::{
    closure_builder::{Roots, Target},
    publish::Publisher,
};
use weir_core::Digest;
use weir_listener::listen::caller::Connection;
use weir_metadata::RefKind;
use weir_proto::{
    asset::{
        PushBlobRequest, PushBlobResponse, PushDirectoryRequest, PushDirectoryResponse, push_server,
    },
    reapi,
};
use weir_reapi::digest;

use super::{push_response, ref_names, seconds};
use crate::grpc::arguments::{connection, digest_function};

/// Maximum number of referenced blobs and directories in one push. More would not fit into the
/// largest allowed request, and a tree needs only its root to be listed.
const MAX_REFERENCES: usize = 100_000;

/// The Remote Asset Push service, which publishes refs.
pub(crate) struct Push {
    publisher: Publisher,
}

impl Push {
    pub(crate) fn new(publisher: Publisher) -> Self {
        Self { publisher }
    }

    /// Fails BuildStream's probe, a push without URIs, while the cluster cannot accept pushes.
    /// BuildStream then warns and builds without this remote, whereas a failed push would abort the
    /// build.
    ///
    /// The code is not UNAVAILABLE, because BuildStream would first retry that for half a minute.
    async fn check_probe(&self, connection: &Connection, instance: &str) -> Result<(), Status> {
        connection.note(|noted| noted.is_probe = true);
        let probed = self.publisher.probe(&connection.caller(instance)?).await;
        probed.map_err(|error| {
            Status::failed_precondition(format!(
                "this cache cannot accept pushes now: {error}; see `weir status`"
            ))
        })
    }
}

#[tonic::async_trait]
impl push_server::Push for Push {
    async fn push_blob(
        &self,
        request: Request<PushBlobRequest>,
    ) -> Result<Response<PushBlobResponse>, Status> {
        let connection = connection(request.extensions())?;
        let push = request.into_inner();
        let instance = push.instance_name;
        if push.uris.is_empty() {
            self.check_probe(&connection, &instance).await?;
        }
        let (scope, names) = ref_names(RefKind::Blob, instance, &push.uris, &push.qualifiers)?;
        let caller = connection.within(scope);
        let caller = caller.hashing_by(digest_function(push.digest_function)?);
        let digest = digest::required(push.blob_digest.as_ref(), "blob_digest")?;
        let roots = roots(&push.references_blobs, &push.references_directories)?;
        let expire_at = push.expire_at.map(|time| seconds(&time, "expire_at"));
        let target = Target::Blob(digest);
        let published = self
            .publisher
            .publish(&caller, &names, target, roots, expire_at.transpose()?)
            .await?;
        Ok(push_response(published, PushBlobResponse {}))
    }

    async fn push_directory(
        &self,
        request: Request<PushDirectoryRequest>,
    ) -> Result<Response<PushDirectoryResponse>, Status> {
        let connection = connection(request.extensions())?;
        let push = request.into_inner();
        let instance = push.instance_name;
        if push.uris.is_empty() {
            self.check_probe(&connection, &instance).await?;
        }
        let (scope, names) = ref_names(RefKind::Directory, instance, &push.uris, &push.qualifiers)?;
        let caller = connection.within(scope);
        let caller = caller.hashing_by(digest_function(push.digest_function)?);
        let digest = push.root_directory_digest.as_ref();
        let digest = digest::required(digest, "root_directory_digest")?;
        let roots = roots(&push.references_blobs, &push.references_directories)?;
        let expire_at = push.expire_at.map(|time| seconds(&time, "expire_at"));
        let target = Target::Directory(digest);
        let published = self
            .publisher
            .publish(&caller, &names, target, roots, expire_at.transpose()?)
            .await?;
        Ok(push_response(published, PushDirectoryResponse {}))
    }
}

fn roots(blobs: &[reapi::Digest], directories: &[reapi::Digest]) -> Result<Roots, Status> {
    if blobs.len() + directories.len() > MAX_REFERENCES {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_REFERENCES} references"
        )));
    }
    Ok(Roots {
        blobs: checked(blobs)?,
        directories: checked(directories)?,
    })
}

fn checked(digests: &[reapi::Digest]) -> Result<Vec<Digest>, Status> {
    let parse = |digest| digest::parse(digest).map_err(Status::from);
    digests.iter().map(parse).collect()
}
