//! Rotation of the cluster CA, started by an operator.
//!
//! The node that the operator calls takes all members through the phases of
//! [`weir_metadata::authority`], for as long as the call lasts. It can stop at any point: the
//! cluster works in every phase, and the next call continues.
//!
//! Invariant: a call succeeds only with a CA that it created itself, and only if no node has left
//! the cluster since. So the key is on the volumes of the current members and on no other.

pub(crate) mod members;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tonic::Status;
use weir_auth::tls::ClusterCa;
use weir_core::{NodeId, types::units::display::names_text};
use weir_metadata::{
    ClusterState, Command,
    authority::{CaId, Phase, Rotation, RotationStep},
};
use weir_proto::cluster::{CaStepRequest, CaUsage, RotateCaRequest, RotateCaResponse};

use crate::{
    members::Members,
    progress::{UpdateSender, Updates, run_while_connected},
};

/// Time for which a failed phase is retried. An election or a quick restart takes less.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Maximum number of new CAs that one call creates. Another one is needed whenever a node leaves
/// during a rotation.
const MAX_ROUNDS: usize = 3;

/// Maximum number of progress messages queued for the caller.
const MAX_QUEUED_MESSAGES: usize = 16;

const MOVE_CLIENTS: &str = "\
Clients keep working: the CA that they trust still signs the certificates of tls.names.
Whoever has its key can still pose as a cache to them. To end that:
  1. weir client-config --print-ca > ca.pem, and install it on all clients (it has both CAs)
  2. weir cluster-ca switch ca.pem
  3. repeat step 1, which removes the old CA from the clients";

/// State of one RotateCa call.
struct Run {
    job: Arc<Members>,
    /// Maximum time to wait for connections that use the old CA to close.
    drain_timeout: Duration,
    progress: UpdateSender<RotateCaResponse>,
}

/// Outcome of one attempt to end a phase.
enum Attempt {
    /// The rotation has ended.
    Finished,
    /// Another rotation has replaced this one.
    Replaced,
    Confirmed(Phase),
    /// This many connections of the old CA are still in use.
    Draining(u32),
}

impl Members {
    pub(crate) async fn rotate_ca(
        self: &Arc<Self>,
        request: RotateCaRequest,
    ) -> Result<Updates<RotateCaResponse>, Status> {
        self.cluster.fresh_state().await?;
        let job = Arc::clone(self);
        Ok(run_while_connected(
            MAX_QUEUED_MESSAGES,
            |progress| async move {
                let run = Run {
                    job,
                    drain_timeout: Duration::from_secs(request.drain_seconds.into()),
                    progress,
                };
                match &request.trusted_by_clients {
                    None => run.rotate().await,
                    Some(trusted) => run.switch_clients(trusted).await,
                }
            },
        ))
    }
}

impl Run {
    async fn rotate(&self) -> Result<(), Status> {
        let unfinished = self.job.cluster.fresh_state().await?.authority.rotation;
        // An interrupted rotation cannot be replaced, because some nodes may already use its CA.
        // Finish it, and then rotate again, because it is not known who has received its key.
        if let Some(rotation) = unfinished.filter(|rotation| rotation.phase != Phase::Trust) {
            self.report("Finishing an interrupted rotation first.")
                .await;
            self.complete(rotation.ca, None).await?;
        }
        for _ in 0..MAX_ROUNDS {
            let (before, usages) = self.inspect().await?;
            let keeps_client_ca = usages.values().any(|usage| usage.has_client_certificate);
            let internal = |error| Status::internal(format!("cannot create a CA: {error:#}"));
            let new = ClusterCa::create().map_err(internal)?;
            let ca = new.id().map_err(internal)?;
            // Every volume has the keys of the tokens, and a node that joins receives the new CA.
            self.job.cluster.propose(Command::RevokeJoinTokens).await?;
            self.propose(RotationStep::Begin {
                ca,
                keeps_client_ca,
            })
            .await?;
            self.report(format!("Rotating to the new CA {ca}.")).await;
            self.complete(ca, Some(&new)).await?;
            let after = self.job.cluster.fresh_state().await?;
            if after.removed == before.removed {
                self.report(summary(&after, &usages)).await;
                return Ok(());
            }
            self.report("A node was removed meanwhile, and its volume may have that CA.")
                .await;
        }
        Err(Status::aborted(
            "nodes keep being removed; run `weir cluster-ca rotate` again after the last one",
        ))
    }

    /// Makes the current CA sign the certificates that nodes present to clients. `trusted` holds
    /// the CA certificates that the clients trust, in PEM.
    async fn switch_clients(&self, trusted: &str) -> Result<(), Status> {
        let (state, _) = self.inspect().await?;
        let current = self.job.ca.peer_tls().ca();
        if state.authority.rotation.is_none() && !current.has_former_client_ca() {
            self.report("Nothing changes: no former CA signs certificates for clients.")
                .await;
            return Ok(());
        }
        if !current.is_in(trusted) {
            return Err(Status::failed_precondition(
                "clients with this file would reject the nodes, since it does not contain the \
                 current cluster CA. First give them what `weir client-config --print-ca` prints",
            ));
        }
        let ca = current.id();
        let ca = ca.map_err(|error| Status::internal(format!("{error:#}")))?;
        self.propose(RotationStep::SwitchClients { ca }).await?;
        self.complete(ca, None).await?;
        self.report(
            "To remove the old CA from the clients, give them what \
             `weir client-config --print-ca` prints now.",
        )
        .await;
        Ok(())
    }

    /// Checks that every member can take part, before anything changes.
    async fn inspect(&self) -> Result<(Arc<ClusterState>, BTreeMap<NodeId, CaUsage>), Status> {
        let state = self.job.cluster.fresh_state().await?;
        let usages = self.job.call_members(&state, None).await?;
        Ok((state, usages))
    }

    /// Takes the rotation to `ca` through its remaining phases. Only the first phase needs the
    /// `new` CA.
    async fn complete(&self, ca: CaId, new: Option<&ClusterCa>) -> Result<(), Status> {
        let mut failing_since = None::<Instant>;
        let mut draining_since = None::<Instant>;
        loop {
            let drained = draining_since.map_or(Duration::ZERO, |since| since.elapsed());
            match self.attempt(ca, new, drained < self.drain_timeout).await {
                Ok(Attempt::Finished) => return Ok(()),
                Ok(Attempt::Replaced) => {
                    return Err(Status::aborted("another command has begun a new rotation"));
                }
                Ok(Attempt::Confirmed(phase)) => {
                    failing_since = None;
                    self.report(confirmed_text(phase)).await;
                    continue;
                }
                Ok(Attempt::Draining(count)) => {
                    failing_since = None;
                    if draining_since.is_none() {
                        draining_since = Some(Instant::now());
                        let text = format!("Waiting for connections of the old CA ({count} open).");
                        self.report(text).await;
                    }
                }
                Err(status) => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
                        let message = format!(
                            "{}. The rotation is unfinished and the cluster keeps working; run \
                             this command again",
                            status.message()
                        );
                        return Err(Status::new(status.code(), message));
                    }
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes every member execute the current phase, and then confirms the phase.
    async fn attempt(
        &self,
        ca: CaId,
        new: Option<&ClusterCa>,
        may_wait: bool,
    ) -> Result<Attempt, Status> {
        let state = self.job.cluster.fresh_state().await?;
        let rotation = state.authority.rotation;
        let Some(Rotation { phase, .. }) = rotation.filter(|rotation| rotation.ca == ca) else {
            return Ok(if state.authority.rotated_to == Some(ca) {
                Attempt::Finished
            } else {
                Attempt::Replaced
            });
        };
        let new = new.filter(|_| phase == Phase::Trust);
        let step = CaStepRequest {
            ca: ca.0.to_vec().into(),
            pem: new.map(ClusterCa::pem).unwrap_or_default(),
        };
        let mut usages = self.job.call_members(&state, Some(&step)).await?;
        if phase == Phase::Use {
            // Count again: until the last member switched, it could open connections of the old CA.
            usages = self.job.call_members(&state, None).await?;
        }
        let old: u32 = usages.values().map(|usage| usage.old_connections).sum();
        match phase {
            Phase::Use if old > 0 && may_wait => return Ok(Attempt::Draining(old)),
            Phase::Use if old > 0 => {
                let text = format!("Closing connections of the old CA ({old} still open).");
                self.report(text).await;
            }
            // Until now, a holder of the old CA could read new tokens from the agreed state.
            Phase::Drop => self.job.cluster.propose(Command::RevokeJoinTokens).await?,
            Phase::Trust | Phase::Use | Phase::Clients => {}
        }
        let nodes = usages.into_keys().collect();
        self.propose(RotationStep::Confirm { ca, phase, nodes })
            .await?;
        Ok(Attempt::Confirmed(phase))
    }

    async fn propose(&self, step: RotationStep) -> Result<(), Status> {
        self.job.cluster.propose(Command::RotateCa { step }).await
    }

    async fn report(&self, message: impl Into<String>) {
        let message = message.into();
        self.progress.send(RotateCaResponse { message }).await;
    }
}

fn confirmed_text(phase: Phase) -> &'static str {
    match phase {
        Phase::Trust => "All nodes trust the new CA.",
        Phase::Use => "All nodes use the new CA.",
        Phase::Drop => "No node trusts the old CA any more.",
        Phase::Clients => "All nodes present certificates of the current CA to clients.",
    }
}

/// Describes the result of a rotation, and what is left for the operator to do.
fn summary(state: &ClusterState, usages: &BTreeMap<NodeId, CaUsage>) -> String {
    let names = state.members.values().map(|member| member.name.clone());
    let mut lines = vec![
        format!(
            "The cluster CA was rotated. Its key is on {}.",
            names_text(names.collect())
        ),
        "All join tokens were revoked; `weir join-token create` makes a new one.".to_owned(),
    ];
    let is_open = |id| usages.get(id).is_some_and(|usage| usage.accepts_plain_text);
    let open = state.members.iter().filter(|(id, _)| is_open(*id));
    let open: Vec<_> = open.map(|(_, member)| member.name.clone()).collect();
    if !open.is_empty() {
        lines.push(format!(
            "Warning: anyone can pose as a node without a certificate to {}, until tls.peer is \
             \"required\" there.",
            names_text(open)
        ));
    }
    if state.authority.has_former_client_ca {
        lines.push(MOVE_CLIENTS.to_owned());
    }
    lines.join("\n")
}
