//! The gRPC admin service: decodes requests and calls [`Admin`].

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, future::ready, stream};
use http::header::ORIGIN;
use serde::Serialize;
use tonic::{Request, Response, Status, Streaming};
use weir_auth::{access::Permission, tls::IssuedNames};
use weir_listener::{listen::caller::Connection, telemetry::requests::is_grpc};
use weir_proto::cluster::{
    AddUpstreamRequest, ApplyRequest, ApplyResponse, ArchiveUpdate, ChangeResponse,
    CreateJoinTokenRequest, CreateJoinTokenResponse, DiagnosticsRequest, DiagnosticsResponse,
    DrainRequest, EditTokensRequest, ExplainResultRequest, ExplainResultResponse, FinalizeRequest,
    GetAccessRequest, GetArchiveRequest, GetArchiveResponse, GetRetentionRequest, GetTokensRequest,
    GetTokensResponse, LiftPurgesRequest, ListPurgesRequest, ListPurgesResponse,
    ListUpstreamsRequest, ListUpstreamsResponse, PlanRequest, PlanResponse, PlanRetentionRequest,
    PlanRetentionResponse, PurgeBlobsRequest, PurgeBlobsResponse, ReadBlobsRequest,
    ReadBlobsResponse, RefFilter, RefRow, RelabelRequest, RemoveArchiveRequest, RemoveRequest,
    RemoveUpstreamRequest, RemovedRef, RequestFilter, RequestRow, RestoreRefsResponse,
    ResultFilter, ResultRow, RevokeJoinTokensRequest, RotateCaRequest, RotateCaResponse, Rules,
    ScrubNodesRequest, SetArchiveRequest, SettleRequest, StatusRequest, StatusResponse,
    SyncArchiveRequest, VerifyArchiveRequest, VerifyArchiveResponse, VerifyRefsRequest,
    VerifyRefsResponse, admin_server::Admin as AdminApi,
};
use weir_protocols::grpc::arguments::connection;

use crate::{
    Admin, caveats,
    configuration::apply::apply,
    guard::{Consent, Guard},
    privacy,
    progress::{Updates, with_progress},
    sources::archive,
};

pub(crate) struct AdminService {
    admin: Arc<Admin>,
}

impl AdminService {
    pub(crate) fn new(admin: Arc<Admin>) -> Self {
        Self { admin }
    }
}

type RefRows = Updates<RefRow>;

/// Rejects callers that are not allowed to call any method, before their message is read into
/// memory.
pub(crate) fn admit(request: Request<()>) -> Result<Request<()>, Status> {
    reject_web_pages(&request)?;
    reader(&request)?;
    Ok(request)
}

/// Like [`admit`], for the service that also has the status.
pub(crate) fn admit_monitoring(request: Request<()>) -> Result<Request<()>, Status> {
    reject_web_pages(&request)?;
    operator(&request, Permission::Monitor).or_else(|_| reader(&request))?;
    Ok(request)
}

/// Rejects requests from browsers. Any web page can make a browser post arbitrary bytes, including
/// to localhost, where no credentials are needed.
pub(crate) fn reject_web_pages(request: &Request<()>) -> Result<(), Status> {
    let headers = request.metadata().as_ref();
    if !is_grpc(headers) || headers.contains_key(ORIGIN) {
        return Err(Status::permission_denied(
            "this is for gRPC clients, not for web pages",
        ));
    }
    Ok(())
}

/// Returns the connection of a request if its caller has the permission: `pull` to inspect the
/// cluster, or `admin` to change it.
pub(crate) fn operator<T>(
    request: &Request<T>,
    permission: Permission,
) -> Result<Connection, Status> {
    let connection = connection(request.extensions())?;
    connection.check_operator(permission)?;
    Ok(connection)
}

/// Returns the connection of a request if its caller may pull in some instance. The response must
/// contain only what that caller may see.
pub(crate) fn reader<T>(request: &Request<T>) -> Result<Connection, Status> {
    let connection = connection(request.extensions())?;
    connection.check_reader()?;
    Ok(connection)
}

/// Returns a function that logs the description of a change with the operator who made it, and
/// wraps the description in a response.
fn change_response(operator: Connection) -> impl FnOnce(String) -> Response<ChangeResponse> {
    move |message| {
        tracing::info!(%operator, message, "an operator changed the cluster");
        Response::new(ChangeResponse { message })
    }
}

/// Like [`change_response`], but logs nothing for a dry run.
fn guarded_response(guard: Guard) -> impl FnOnce(String) -> Response<ChangeResponse> {
    move |message| match guard.consent {
        Consent::DryRun => Response::new(ChangeResponse { message }),
        Consent::Unconfirmed | Consent::Confirmed => change_response(guard.operator)(message),
    }
}

fn json(document: &impl Serialize) -> Result<String, Status> {
    serde_json::to_string_pretty(document).map_err(|error| Status::internal(error.to_string()))
}

#[tonic::async_trait]
impl AdminApi for AdminService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let viewer = operator(&request, Permission::Monitor)?;
        let json = json(&self.admin.status_for(&viewer).await)?;
        let mut response = StatusResponse {
            json,
            cluster_time: self.admin.cluster.now(),
            ..StatusResponse::default()
        };
        let ca = &self.admin.ca;
        let bundle = ca.client_bundle().unwrap_or_default();
        match ca.issued_names() {
            IssuedNames::All => response.client_ca = bundle,
            IssuedNames::Only(names) => {
                (response.inside_ca, response.inside_names) = (bundle, names)
            }
        }
        Ok(Response::new(response))
    }

    async fn diagnostics(
        &self,
        request: Request<DiagnosticsRequest>,
    ) -> Result<Response<DiagnosticsResponse>, Status> {
        operator(&request, Permission::Admin)?;
        let state = self.admin.cluster.consensus.state().borrow().clone();
        // The rules match tokens by their names and roles. People stay out of a bug report.
        let mut access_rules = state.access.text.clone();
        for (name, token) in state.client_tokens.of_operators() {
            let [name, role] =
                [&name, token.role.as_deref().unwrap_or_default()].map(serde_json::Value::from);
            access_rules += &format!("\n[[client_token]]\nname = {name}\nrole = {role}\n");
        }
        Ok(Response::new(DiagnosticsResponse {
            metrics: self.admin.monitor.metrics_text(|_| true).await,
            access_rules,
            retention_rules: state.retention.rules.text.clone(),
        }))
    }

    async fn add_upstream(
        &self,
        request: Request<AddUpstreamRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let guard = Guard::of(&request)?;
        let added = self
            .admin
            .sources
            .add_upstream(request.into_inner(), &guard)
            .await;
        added.map(guarded_response(guard))
    }

    async fn remove_upstream(
        &self,
        request: Request<RemoveUpstreamRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let removed = self
            .admin
            .sources
            .remove_upstream(request.into_inner().name)
            .await;
        removed.map(change_response(operator))
    }

    async fn list_upstreams(
        &self,
        request: Request<ListUpstreamsRequest>,
    ) -> Result<Response<ListUpstreamsResponse>, Status> {
        operator(&request, Permission::Admin)?;
        let check = request.into_inner().check;
        Ok(Response::new(
            self.admin.sources.list_upstreams(check).await,
        ))
    }

    async fn get_archive(
        &self,
        request: Request<GetArchiveRequest>,
    ) -> Result<Response<GetArchiveResponse>, Status> {
        operator(&request, Permission::Admin)?;
        let state = self.admin.cluster.consensus.state().borrow().clone();
        let config = state
            .archive
            .as_ref()
            .map(|archive| archive::to_message(archive.config.clone()));
        Ok(Response::new(GetArchiveResponse { config }))
    }

    async fn set_archive(
        &self,
        request: Request<SetArchiveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let guard = Guard::of(&request)?;
        let set = self
            .admin
            .sources
            .set_archive(request.into_inner(), &guard)
            .await;
        set.map(guarded_response(guard))
    }

    type RemoveArchiveStream = Updates<ArchiveUpdate>;

    async fn remove_archive(
        &self,
        request: Request<RemoveArchiveRequest>,
    ) -> Result<Response<Self::RemoveArchiveStream>, Status> {
        let guard = Guard::of(&request)?;
        let risk = "the cluster stops using its archive, and writes no more backups".to_owned();
        let operator = guard.removal(&[risk])?;
        let force = request.into_inner().force;
        tracing::info!(%operator, force, "an operator is removing the archive");
        Ok(Response::new(self.admin.sources.remove_archive(force)))
    }

    type SyncArchiveStream = Updates<ArchiveUpdate>;

    async fn sync_archive(
        &self,
        request: Request<SyncArchiveRequest>,
    ) -> Result<Response<Self::SyncArchiveStream>, Status> {
        operator(&request, Permission::Admin)?;
        Ok(Response::new(self.admin.sources.sync_archive()))
    }

    type VerifyArchiveStream = Updates<VerifyArchiveResponse>;

    async fn verify_archive(
        &self,
        request: Request<VerifyArchiveRequest>,
    ) -> Result<Response<Self::VerifyArchiveStream>, Status> {
        operator(&request, Permission::Admin)?;
        Ok(Response::new(
            self.admin.sources.verify_archive(request.into_inner()),
        ))
    }

    type TailStream = Updates<RequestRow>;

    async fn tail(
        &self,
        request: Request<RequestFilter>,
    ) -> Result<Response<Self::TailStream>, Status> {
        operator(&request, Permission::Admin)?;
        Ok(Response::new(Box::pin(
            self.admin.monitor.tail(request.into_inner()).map(Ok),
        )))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let CreateJoinTokenRequest { uses, seconds } = request.into_inner();
        let token = self.admin.members.create_join_token(uses, seconds).await?;
        tracing::info!(%operator, uses, seconds, "an operator created a join token");
        Ok(Response::new(CreateJoinTokenResponse { token }))
    }

    async fn revoke_join_tokens(
        &self,
        request: Request<RevokeJoinTokensRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        self.admin
            .members
            .revoke_join_tokens()
            .await
            .map(change_response(operator))
    }

    type RotateCaStream = Updates<RotateCaResponse>;

    async fn rotate_ca(
        &self,
        request: Request<RotateCaRequest>,
    ) -> Result<Response<Self::RotateCaStream>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        tracing::info!(%operator, "an operator rotates the cluster CA");
        let progress = self.admin.members.rotate_ca(request.into_inner()).await?;
        Ok(Response::new(progress))
    }

    async fn drain(
        &self,
        request: Request<DrainRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let DrainRequest { node, cancel } = request.into_inner();
        let drained = self.admin.members.drain(&node, cancel).await;
        drained.map(change_response(operator))
    }

    async fn remove(
        &self,
        request: Request<RemoveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let removed = self.admin.members.remove(request.get_ref()).await;
        removed.map(change_response(operator))
    }

    async fn relabel(
        &self,
        request: Request<RelabelRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let relabelled = self.admin.members.relabel(request.into_inner()).await;
        relabelled.map(change_response(operator))
    }

    async fn settle(
        &self,
        request: Request<SettleRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let guard = Guard::of(&request)?;
        let SettleRequest {
            settings,
            serve_alone,
        } = request.get_ref();
        if *serve_alone {
            let operator = guard.removal(&[])?;
            return self
                .admin
                .configuration
                .serve_alone()
                .map(change_response(operator));
        }
        let changed = self
            .admin
            .configuration
            .change_settings(settings, &guard)
            .await;
        changed.map(guarded_response(guard))
    }

    type ApplyStream = Updates<ApplyResponse>;

    async fn apply(
        &self,
        request: Request<ApplyRequest>,
    ) -> Result<Response<Self::ApplyStream>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let sources = Arc::clone(&self.admin.sources);
        let request = request.into_inner();
        let run = |_| async move {
            let caveats = request
                .retention_rules
                .as_deref()
                .and_then(caveats::of_retention);
            let mut response = apply(&sources, request, &operator).await?;
            response.warnings.extend(caveats);
            Ok(response)
        };
        Ok(Response::new(with_progress(ApplyResponse::default, run)))
    }

    type ListRefsStream = RefRows;

    async fn list_refs(&self, request: Request<RefFilter>) -> Result<Response<RefRows>, Status> {
        let viewer = reader(&request)?;
        let rows = self.admin.refs.list(request.into_inner(), viewer).await?;
        Ok(Response::new(Box::pin(rows)))
    }

    type VerifyRefsStream = Updates<VerifyRefsResponse>;

    async fn verify_refs(
        &self,
        request: Request<VerifyRefsRequest>,
    ) -> Result<Response<Self::VerifyRefsStream>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let may_see = move |instance: &str| operator.may_see(instance);
        let results = self
            .admin
            .refs
            .verify_refs(request.into_inner(), may_see)
            .await?;
        Ok(Response::new(results))
    }

    type RemoveRefsStream = RefRows;

    async fn remove_refs(&self, request: Request<RefFilter>) -> Result<Response<RefRows>, Status> {
        let guard = Guard::of(&request)?;
        let consent = guard.consent;
        let operator = guard.removal(&[])?;
        let filter = request.into_inner();
        tracing::info!(%operator, ?filter, "an operator removes refs");
        let why = format!("an operator removed it: {operator}");
        let rows = self.admin.refs.remove(filter, why, consent).await?;
        Ok(Response::new(Box::pin(rows)))
    }

    type ListRemovedStream = Updates<RemovedRef>;

    async fn list_removed(
        &self,
        request: Request<RefFilter>,
    ) -> Result<Response<Self::ListRemovedStream>, Status> {
        let viewer = reader(&request)?;
        let removed = self
            .admin
            .refs
            .removed_refs(request.into_inner(), viewer)
            .await?;
        let removed = stream::iter(removed.into_iter().map(Ok));
        Ok(Response::new(Box::pin(removed)))
    }

    type ListResultsStream = Updates<ResultRow>;

    async fn list_results(
        &self,
        request: Request<ResultFilter>,
    ) -> Result<Response<Self::ListResultsStream>, Status> {
        let operator = operator(&request, Permission::Pull)?;
        let rows = self.admin.results.results(request.into_inner()).await?;
        let rows = rows.try_filter(move |row| ready(operator.may_see(&row.instance)));
        Ok(Response::new(Box::pin(rows)))
    }

    async fn purge_results(
        &self,
        request: Request<ResultFilter>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let filter = request.into_inner();
        tracing::info!(%operator, ?filter, "an operator removes action results");
        self.admin
            .results
            .purge_results(filter)
            .await
            .map(change_response(operator))
    }

    async fn explain_result(
        &self,
        request: Request<ExplainResultRequest>,
    ) -> Result<Response<ExplainResultResponse>, Status> {
        let viewer = reader(&request)?;
        let instance = &request.get_ref().instance;
        if !viewer.may_see(instance) {
            return Err(Status::permission_denied(
                "this needs permission to pull in that instance",
            ));
        }
        let fallback = viewer.visible_fallback(instance);
        let explained = self
            .admin
            .results
            .explain_result(request.into_inner(), fallback.as_deref())
            .await?;
        Ok(Response::new(explained))
    }

    type ReadBlobsStream = Updates<ReadBlobsResponse>;

    async fn read_blobs(
        &self,
        request: Request<ReadBlobsRequest>,
    ) -> Result<Response<Self::ReadBlobsStream>, Status> {
        operator(&request, Permission::Admin)?;
        let read = self.admin.refs.read_blobs(request.get_ref())?;
        Ok(Response::new(read))
    }

    type PurgeBlobsStream = Updates<PurgeBlobsResponse>;

    async fn purge_blobs(
        &self,
        request: Request<PurgeBlobsRequest>,
    ) -> Result<Response<Self::PurgeBlobsStream>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let events = self
            .admin
            .purges
            .purge_blobs(request.into_inner(), operator.to_string());
        events.await.map(Response::new)
    }

    async fn list_purges(
        &self,
        request: Request<ListPurgesRequest>,
    ) -> Result<Response<ListPurgesResponse>, Status> {
        // This needs `admin`, because the hash of a short secret is enough to guess the secret.
        operator(&request, Permission::Admin)?;
        Ok(Response::new(self.admin.purges.list_purges().await))
    }

    async fn lift_purges(
        &self,
        request: Request<LiftPurgesRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let lifted = self
            .admin
            .purges
            .lift_purges(&request.get_ref().blobs)
            .await;
        lifted.map(change_response(operator))
    }

    async fn restore_refs(
        &self,
        request: Request<Streaming<RefRow>>,
    ) -> Result<Response<RestoreRefsResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        tracing::info!(%operator, "an operator restores refs");
        let restored = self.admin.refs.restore_refs(request.into_inner()).await;
        restored.map(Response::new)
    }

    async fn get_access(
        &self,
        request: Request<GetAccessRequest>,
    ) -> Result<Response<Rules>, Status> {
        operator(&request, Permission::Admin)?;
        let state = self.admin.cluster.fresh_state().await?;
        Ok(Response::new(Rules {
            text: state.access.text.clone(),
            revision: state.access.revision,
        }))
    }

    async fn set_access(
        &self,
        request: Request<Rules>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let guard = Guard::of(&request)?;
        let changed = self
            .admin
            .configuration
            .set_access(request.into_inner(), &guard)
            .await;
        changed.map(guarded_response(guard))
    }

    async fn get_tokens(
        &self,
        request: Request<GetTokensRequest>,
    ) -> Result<Response<GetTokensResponse>, Status> {
        operator(&request, Permission::Admin)?;
        self.admin
            .configuration
            .tokens(&request.get_ref().name)
            .await
            .map(Response::new)
    }

    async fn edit_tokens(
        &self,
        request: Request<EditTokensRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let guard = Guard::of(&request)?;
        let changed = self
            .admin
            .configuration
            .edit_tokens(request.into_inner(), &guard)
            .await;
        changed.map(guarded_response(guard))
    }

    async fn get_retention(
        &self,
        request: Request<GetRetentionRequest>,
    ) -> Result<Response<Rules>, Status> {
        let viewer = operator(&request, Permission::Pull)?;
        let state = self.admin.cluster.fresh_state().await?;
        let rules = &state.retention.rules;
        Ok(Response::new(Rules {
            text: privacy::retention_rules(&rules.text, &viewer),
            revision: rules.revision,
        }))
    }

    async fn set_retention(
        &self,
        request: Request<Rules>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let guard = Guard::of(&request)?;
        let rules = request.into_inner();
        let caveat = caveats::of_retention(&rules.text);
        let changed = self.admin.configuration.set_retention(rules, &guard).await;
        let changed = changed.map(|message| caveats::append(message, caveat));
        changed.map(guarded_response(guard))
    }

    type PlanRetentionStream = Updates<PlanRetentionResponse>;

    async fn plan_retention(
        &self,
        request: Request<PlanRetentionRequest>,
    ) -> Result<Response<Self::PlanRetentionStream>, Status> {
        // This needs `admin`: by trying out rules, a caller could learn the names of refs in every
        // instance.
        operator(&request, Permission::Admin)?;
        let planned = self
            .admin
            .configuration
            .plan_retention(&request.get_ref().rules)
            .await?;
        Ok(Response::new(planned))
    }

    async fn plan(&self, request: Request<PlanRequest>) -> Result<Response<PlanResponse>, Status> {
        operator(&request, Permission::Pull)?;
        let json = json(&self.admin.members.plan(request.get_ref()).await?)?;
        Ok(Response::new(PlanResponse { json }))
    }

    async fn finalize(
        &self,
        request: Request<FinalizeRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        self.admin
            .members
            .finalize()
            .await
            .map(change_response(operator))
    }

    async fn scrub(
        &self,
        request: Request<ScrubNodesRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let operator = operator(&request, Permission::Admin)?;
        let begun = self.admin.members.scrub(&request.get_ref().node).await;
        begun.map(change_response(operator))
    }
}
