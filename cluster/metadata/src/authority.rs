//! Agreed state of a rotation of the cluster CA.
//!
//! ```text
//!   Begin ─► Trust ─► Use ─► Drop ─► end        SwitchClients ─► Clients ─► end
//! ```
//!
//! Invariant: a phase ends only when every member has confirmed it. Members are therefore at most
//! one phase apart, and each trusts the certificate of every other.
//!
//! The state identifies CAs by fingerprint and never contains a key, because it is copied to logs
//! and snapshots and is sent to removed nodes.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};
use weir_core::NodeId;

use super::ClusterState;

/// The state of the current and last rotation of the cluster CA.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Authority {
    /// The rotation in progress, if any.
    pub rotation: Option<Rotation>,
    /// The CA that the last completed rotation introduced.
    pub rotated_to: Option<CaId>,
    /// `true` while a former CA signs the certificates that nodes present to clients.
    pub has_former_client_ca: bool,
}

/// The SHA-256 fingerprint of a CA's certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CaId(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// A rotation of the cluster CA that is in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// The CA that the rotation introduces.
    pub ca: CaId,
    pub phase: Phase,
    /// `true` if client-facing certificates continue to be signed by the CA that clients already
    /// trust.
    pub keeps_client_ca: bool,
}

/// A phase of a CA rotation: an action that every member must complete durably before the rotation
/// continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// Store the new CA, and trust it as well as the old one.
    Trust,
    /// Present a certificate of the new CA to other nodes.
    Use,
    /// Stop trusting the old CA, and close the connections that it authenticated.
    Drop,
    /// Present a certificate of the new CA to clients.
    Clients,
}

/// A command that starts or advances a rotation of the cluster CA.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RotationStep {
    /// Starts a rotation. It may replace a rotation that is still in [`Phase::Trust`], whose key is
    /// not in use yet and may have been lost.
    Begin { ca: CaId, keeps_client_ca: bool },
    /// Begins [`Phase::Clients`] for the current CA.
    SwitchClients { ca: CaId },
    /// Completes a phase. Rejected unless `nodes` includes every member.
    Confirm {
        ca: CaId,
        phase: Phase,
        nodes: BTreeSet<NodeId>,
    },
}

impl Authority {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl Phase {
    /// Returns the phase's name in the status document.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Use => "use",
            Self::Drop => "drop",
            Self::Clients => "clients",
        }
    }
}

/// Formats the first 16 hexadecimal digits of the fingerprint.
impl fmt::Display for CaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut start = self.0.iter().take(8);
        start.try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

pub(super) fn apply(state: &mut ClusterState, step: RotationStep) -> Result<(), String> {
    const UNFINISHED: &str =
        "a rotation of the cluster CA is unfinished; run `weir cluster-ca rotate`";
    let authority = &mut state.authority;
    let current = authority.rotation.map(|rotation| rotation.phase);
    match step {
        RotationStep::Begin {
            ca,
            keeps_client_ca,
        } => {
            if current.is_some_and(|phase| phase != Phase::Trust) {
                return Err(UNFINISHED.into());
            }
            authority.rotation = Some(Rotation {
                ca,
                phase: Phase::Trust,
                keeps_client_ca,
            });
        }
        RotationStep::SwitchClients { ca } => {
            if current.is_some_and(|phase| phase != Phase::Clients) {
                return Err(UNFINISHED.into());
            }
            if authority.rotated_to.is_some_and(|last| last != ca) {
                return Err(format!("{ca} is not the current cluster CA"));
            }
            authority.rotation = Some(Rotation {
                ca,
                phase: Phase::Clients,
                keeps_client_ca: false,
            });
        }
        RotationStep::Confirm { ca, phase, nodes } => {
            let is_target = |rotation: &Rotation| (rotation.ca, rotation.phase) == (ca, phase);
            let Some(rotation) = authority.rotation.filter(is_target) else {
                return Err("another command has continued or replaced this rotation".into());
            };
            if let Some((_, member)) = state.members.iter().find(|(id, _)| !nodes.contains(id)) {
                return Err(format!("{} has not confirmed this phase", member.name));
            }
            authority.end_phase(rotation);
        }
    }
    Ok(())
}

impl Authority {
    fn end_phase(&mut self, rotation: Rotation) {
        let next = match rotation.phase {
            Phase::Trust => Some(Phase::Use),
            Phase::Use => Some(Phase::Drop),
            Phase::Drop | Phase::Clients => None,
        };
        self.rotation = next.map(|phase| Rotation { phase, ..rotation });
        if next.is_none() {
            self.rotated_to = Some(rotation.ca);
            self.has_former_client_ca = rotation.keeps_client_ca;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::states::state_of;

    const FIRST: CaId = CaId([1; 32]);
    const SECOND: CaId = CaId([2; 32]);

    fn cluster() -> ClusterState {
        ClusterState::clone(&state_of(&["a", "b", "c"], 3, 2))
    }

    fn begin(state: &mut ClusterState, ca: CaId) -> Result<(), String> {
        let step = RotationStep::Begin {
            ca,
            keeps_client_ca: true,
        };
        apply(state, step)
    }

    /// Confirms a phase on behalf of the given number of members.
    fn confirm(
        state: &mut ClusterState,
        ca: CaId,
        phase: Phase,
        count: usize,
    ) -> Result<(), String> {
        let nodes = state.members.keys().copied().take(count).collect();
        apply(state, RotationStep::Confirm { ca, phase, nodes })
    }

    #[test]
    fn a_phase_ends_only_when_every_member_has_confirmed_it() {
        let mut state = cluster();
        begin(&mut state, FIRST).unwrap();
        for phase in [Phase::Trust, Phase::Use, Phase::Drop] {
            let before = state.clone();
            confirm(&mut state, FIRST, phase, 2).unwrap_err();
            confirm(&mut state, SECOND, phase, 3).unwrap_err();
            apply(&mut state, RotationStep::SwitchClients { ca: FIRST }).unwrap_err();
            assert_eq!(state, before);
            confirm(&mut state, FIRST, phase, 3).unwrap();
            confirm(&mut state, FIRST, phase, 3).unwrap_err();
        }
        assert_eq!(state.authority.rotation, None);
        assert!(state.authority.has_former_client_ca);

        apply(&mut state, RotationStep::SwitchClients { ca: SECOND }).unwrap_err();
        apply(&mut state, RotationStep::SwitchClients { ca: FIRST }).unwrap();
        confirm(&mut state, FIRST, Phase::Clients, 3).unwrap();
        assert!(!state.authority.has_former_client_ca);
    }

    #[test]
    fn a_rotation_can_be_replaced_only_while_no_node_uses_its_ca() {
        let mut state = cluster();
        begin(&mut state, FIRST).unwrap();
        begin(&mut state, SECOND).unwrap();
        confirm(&mut state, FIRST, Phase::Trust, 3).unwrap_err();
        for phase in [Phase::Trust, Phase::Use] {
            confirm(&mut state, SECOND, phase, 3).unwrap();
            begin(&mut state, FIRST).unwrap_err();
        }
    }
}
