//! The gRPC service of pins, on the admin port and on the client ports.

use std::sync::Arc;

use futures::{StreamExt, stream::BoxStream};
use tonic::{Request, Response, Status};
use weir_proto::cluster::{
    AddPinRequest, PinSummary, RefFilter, RemovePinsRequest, pins_server::Pins,
};
use weir_protocols::grpc::arguments::connection;

use super::{Actor, Outcomes};
use crate::{refs::Refs, service::reject_web_pages};

pub struct PinsService(pub(crate) Arc<Refs>);

/// Interceptor that rejects callers who may not call any method, before their message takes memory.
pub(crate) fn admit(request: Request<()>) -> Result<Request<()>, Status> {
    reject_web_pages(&request)?;
    Actor::reading(connection(request.extensions())?, None)?;
    Ok(request)
}

fn instance(filter: Option<&RefFilter>) -> Option<&str> {
    filter?.instance.as_deref()
}

#[tonic::async_trait]
impl Pins for PinsService {
    type AddPinStream = Outcomes;

    async fn add_pin(&self, request: Request<AddPinRequest>) -> Result<Response<Outcomes>, Status> {
        let caller = connection(request.extensions())?;
        let request = request.into_inner();
        let actor = Actor::changing(caller.clone(), instance(request.filter.as_ref()))?;
        let name = request.name.clone();
        let until = request.until;
        let force = request.force;
        // This validates the request at once, but selects the refs only after the copy.
        let outcomes = self.0.add_pin(request.clone(), actor).await?;
        let outcomes = self
            .0
            .copy_missing(request, caller.clone())
            .await?
            .chain(outcomes)
            .boxed();
        tracing::info!(%caller, ?name, until, force, "adding a pin");
        Ok(Response::new(outcomes))
    }

    type RemovePinsStream = Outcomes;

    async fn remove_pins(
        &self,
        request: Request<RemovePinsRequest>,
    ) -> Result<Response<Outcomes>, Status> {
        let caller = connection(request.extensions())?;
        let request = request.into_inner();
        let actor = Actor::changing(caller.clone(), instance(request.filter.as_ref()))?;
        let name = request.name.clone();
        let outcomes = self.0.remove_pins(request, actor, false).await?;
        tracing::info!(%caller, ?name, "removing pins");
        Ok(Response::new(outcomes))
    }

    type PreviewRemovePinsStream = Outcomes;

    async fn preview_remove_pins(
        &self,
        request: Request<RemovePinsRequest>,
    ) -> Result<Response<Outcomes>, Status> {
        let caller = connection(request.extensions())?;
        let request = request.into_inner();
        let actor = Actor::changing(caller, instance(request.filter.as_ref()))?;
        let outcomes = self.0.remove_pins(request, actor, true).await?;
        Ok(Response::new(outcomes))
    }

    type ListPinsStream = BoxStream<'static, Result<PinSummary, Status>>;

    async fn list_pins(
        &self,
        request: Request<RefFilter>,
    ) -> Result<Response<Self::ListPinsStream>, Status> {
        let caller = connection(request.extensions())?;
        let filter = request.into_inner();
        let actor = Actor::reading(caller, filter.instance.as_deref())?;
        let summaries = self.0.list_pins(filter, actor).await?;
        Ok(Response::new(summaries.boxed()))
    }
}
