//! Serialized forms of Weir's own types: commands, rows, snapshot headers and responses.

use serde::{Deserialize, Serialize};
use weir_core::Error;
use weir_metadata::{
    ClusterState, Ref, RefKey, RequestId, Response,
    command::Command,
    records::{Record, RecordKey},
};

use super::{Codec, raft_types::LogIdForm};
use crate::{
    membership::comparison::{Comparison, History},
    ref_store::{Position, RequestBatch},
    snapshot::SnapshotHeader,
    state_changes::StateChange,
    state_machine::{AnyState, CommittedState},
    transport::{
        LocateRequest, LocateResponse,
        messages::{ForwardResponse, ReadIndexResponse},
        progress::{Progress, ProgressRequest},
    },
    types::{Proposal, StoredMembership},
};

/// Implements [`Codec`] for types that are encoded directly through their serde derives.
macro_rules! plain {
    ($($type:ty),+ $(,)?) => {$(
        impl Codec for $type {
            type Form<'a> = &'a Self;
            type OwnedForm = Self;

            fn form(&self) -> &Self {
                self
            }

            fn from_form(read: Self) -> Result<Self, Error> {
                Ok(read)
            }
        }
    )+};
}

plain!(
    ClusterState,
    Ref,
    Response,
    Command,
    Proposal,
    (u64, RequestId),
    (RefKey, Ref),
    Record,
    (RecordKey, Record),
    ForwardResponse,
    ReadIndexResponse,
    CommittedState,
    AnyState,
    StateChange,
    History,
    Comparison,
    LocateRequest,
    LocateResponse,
    ProgressRequest,
    Progress,
);

type StoredForm = <StoredMembership as Codec>::OwnedForm;

/// Serialized form of a `Position`. Without a checksum it encodes as the pair that cluster versions
/// before 4 expect.
#[derive(Serialize, Deserialize)]
pub(crate) struct PositionForm(
    Option<LogIdForm>,
    StoredForm,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<u64>,
);

impl Codec for Position {
    type Form<'a> = PositionForm;
    type OwnedForm = PositionForm;

    fn form(&self) -> PositionForm {
        PositionForm(self.last.form(), self.membership.form(), self.checksum)
    }

    fn from_form(PositionForm(last, membership, checksum): PositionForm) -> Result<Self, Error> {
        Ok(Self {
            last: Option::from_form(last)?,
            membership: StoredMembership::from_form(membership)?,
            checksum,
        })
    }
}

impl Codec for SnapshotHeader {
    type Form<'a> = (
        <Position as Codec>::Form<'a>,
        &'a ClusterState,
        &'a Vec<RequestBatch>,
    );
    type OwnedForm = (
        <Position as Codec>::OwnedForm,
        ClusterState,
        Vec<RequestBatch>,
    );

    fn form(&self) -> Self::Form<'_> {
        (self.position.form(), &self.state, &self.recent)
    }

    fn from_form((position, state, recent): Self::OwnedForm) -> Result<Self, Error> {
        Ok(Self {
            position: Position::from_form(position)?,
            state,
            recent,
        })
    }
}
