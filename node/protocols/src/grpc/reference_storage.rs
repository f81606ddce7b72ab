//! ReferenceStorage service (`buildstream.v2.ReferenceStorage`): refs for BuildStream 1.
//!
//! BuildStream 1.6 first probes FetchDirectory without URIs, and after INVALID_ARGUMENT
//! uses Remote Asset; older versions know this service alone. `weir_cache::refs::aliases` makes
//! one ref of the names that the two services give an artifact.

use tonic::{Request, Response, Status};
use weir_auth::access::Permission;
use weir_cache::{
    closure_builder::{Roots, Target},
    publish::Publisher,
    refs::{RefFinder, RefNames},
};
use weir_metadata::RefKind;
use weir_proto::buildstream::v2::{
    GetReferenceRequest, GetReferenceResponse, StatusRequest, StatusResponse,
    UpdateReferenceRequest, UpdateReferenceResponse, reference_storage_server,
};
use weir_reapi::digest;

use super::{
    arguments::caller,
    asset::{check_uri, hit, push_response},
};

/// Maximum number of keys in one update. BuildStream sends one or two.
const MAX_KEYS: usize = 64;

/// The ReferenceStorage service.
pub(crate) struct ReferenceStorage {
    finder: RefFinder,
    publisher: Publisher,
}

impl ReferenceStorage {
    pub(crate) fn new(finder: RefFinder, publisher: Publisher) -> Self {
        Self { finder, publisher }
    }
}

fn ref_names(keys: &[String]) -> Result<RefNames<'_>, Status> {
    keys.iter().try_for_each(|key| check_uri(key))?;
    Ok(RefNames {
        kind: RefKind::BuildStream1,
        uris: keys,
        qualifiers: Vec::new(),
    })
}

#[tonic::async_trait]
impl reference_storage_server::ReferenceStorage for ReferenceStorage {
    async fn get_reference(
        &self,
        request: Request<GetReferenceRequest>,
    ) -> Result<Response<GetReferenceResponse>, Status> {
        let caller = caller(&request, &request.get_ref().instance_name)?;
        let key = [request.into_inner().key];
        let found = self.finder.find(&caller, &ref_names(&key)?, None).await?;
        let hit = hit(found, "no reference under this key")?;
        Ok(Response::new(GetReferenceResponse {
            digest: Some(digest::to_wire(hit.value.digest)),
        }))
    }

    async fn update_reference(
        &self,
        request: Request<UpdateReferenceRequest>,
    ) -> Result<Response<UpdateReferenceResponse>, Status> {
        let caller = caller(&request, &request.get_ref().instance_name)?;
        let update = request.into_inner();
        if update.keys.is_empty() || update.keys.len() > MAX_KEYS {
            return Err(Status::invalid_argument(format!(
                "expected 1 to {MAX_KEYS} keys"
            )));
        }
        let names = ref_names(&update.keys)?;
        let target = Target::Directory(digest::required(update.digest.as_ref(), "digest")?);
        let published = self
            .publisher
            .publish(&caller, &names, target, Roots::default(), None)
            .await?;
        Ok(push_response(published, UpdateReferenceResponse {}))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let caller = caller(&request, &request.get_ref().instance_name)?;
        let allow_updates =
            caller.check(Permission::Push).is_ok() && self.publisher.probe(&caller).await.is_ok();
        Ok(Response::new(StatusResponse { allow_updates }))
    }
}
