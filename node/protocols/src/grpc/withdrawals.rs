//! The service with which a mirror checks its copies (`weir.cluster.v1.Withdrawals`).

use tonic::{Request, Response, Status};
use weir_cache::withdrawals::{CopyDescription, Withdrawals};
use weir_core::{BlobHash, types::digest};
use weir_metadata::{RefKey, RefKind};
use weir_proto::cluster::{
    CheckCopyRequest, CheckCopyResponse, check_copy_request::Ref, withdrawals_server,
};

use super::arguments::{caller, digest_function};

pub(super) struct WithdrawalsService(pub(super) Withdrawals);

#[tonic::async_trait]
impl withdrawals_server::Withdrawals for WithdrawalsService {
    async fn check_copy(
        &self,
        request: Request<CheckCopyRequest>,
    ) -> Result<Response<CheckCopyResponse>, Status> {
        let caller = caller(&request, &request.get_ref().instance)?;
        let request = request.into_inner();
        let caller = caller.hashing_by(digest_function(request.digest_function)?);
        let space = caller.keyspace();
        let copy = CopyDescription {
            of_ref: request.r#ref.map(parse_ref).transpose()?,
            action: hashes(&request.action)?
                .first()
                .map(|&hash| BlobHash { hash, space }),
            blobs: hashes(&request.blobs)?.to_vec(),
        };
        let is_withdrawn = self.0.covers(&caller, &copy).await?;
        let quiet_ms = self
            .0
            .quiet_time()
            .map(|duration| duration.as_millis() as u64);
        Ok(Response::new(CheckCopyResponse {
            is_withdrawn,
            quiet_ms,
        }))
    }
}

fn parse_ref(copy: Ref) -> Result<(RefKey, weir_core::Digest), Status> {
    let kind = if copy.is_directory {
        RefKind::Directory
    } else {
        RefKind::Blob
    };
    let target = digest::unpack(&copy.target)
        .ok()
        .and_then(|mut digests| digests.pop());
    let target = target.ok_or_else(|| Status::invalid_argument("target is not a packed digest"))?;
    Ok((
        RefKey::new(kind, "", copy.uri, copy.qualifiers.into_iter().collect()),
        target,
    ))
}

fn hashes(bytes: &[u8]) -> Result<&[[u8; 32]], Status> {
    match bytes.as_chunks() {
        (hashes, []) => Ok(hashes),
        _ => Err(Status::invalid_argument("a hash must have 32 bytes")),
    }
}
