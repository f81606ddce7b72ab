//! Serialized forms of the values in the Raft log: votes, log ids, entries and memberships.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use weir_core::Error;

use super::Codec;
use crate::types::{
    CommittedLeaderId, Entry, LeaderId, LogId, Membership, Proposal, RaftNode, SnapshotMeta,
    StoredMembership, Vote,
};

/// Serialized form of a log id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LogIdForm {
    term: u64,
    index: u64,
}

/// Serialized form of a vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct VoteForm {
    term: u64,
    node: u64,
    committed: bool,
}

/// Serialized form of a log entry's payload.
#[derive(Serialize)]
pub(crate) enum PayloadForm<'a> {
    Blank,
    Normal(&'a Proposal),
    Membership(MembershipForm),
}

/// Owned counterpart of [`PayloadForm`], used for decoding.
#[derive(Deserialize)]
pub(crate) enum OwnedPayloadForm {
    Blank,
    Normal(Proposal),
    Membership(MembershipForm),
}

/// Serialized form of a Raft membership.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MembershipForm {
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, RaftNode>,
}

impl Codec for LogId {
    type Form<'a> = LogIdForm;
    type OwnedForm = LogIdForm;

    fn form(&self) -> LogIdForm {
        LogIdForm {
            term: self.leader_id.term,
            index: self.index,
        }
    }

    fn from_form(read: LogIdForm) -> Result<Self, Error> {
        Ok(LogId::new(CommittedLeaderId::new(read.term), read.index))
    }
}

impl Codec for Vote {
    type Form<'a> = VoteForm;
    type OwnedForm = VoteForm;

    fn form(&self) -> VoteForm {
        VoteForm {
            term: self.leader_id.term,
            node: self.leader_id.voted_for,
            committed: self.committed,
        }
    }

    fn from_form(read: VoteForm) -> Result<Self, Error> {
        Ok(Vote {
            leader_id: LeaderId {
                term: read.term,
                voted_for: read.node,
            },
            committed: read.committed,
        })
    }
}

impl Codec for Entry {
    type Form<'a> = (LogIdForm, PayloadForm<'a>);
    type OwnedForm = (LogIdForm, OwnedPayloadForm);

    fn form(&self) -> Self::Form<'_> {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadForm::Blank,
            EntryPayload::Normal(proposal) => PayloadForm::Normal(proposal),
            EntryPayload::Membership(membership) => PayloadForm::Membership(membership.form()),
        };
        (self.log_id.form(), payload)
    }

    fn from_form((log_id, payload): Self::OwnedForm) -> Result<Self, Error> {
        let payload = match payload {
            OwnedPayloadForm::Blank => EntryPayload::Blank,
            OwnedPayloadForm::Normal(proposal) => EntryPayload::Normal(proposal),
            OwnedPayloadForm::Membership(form) => {
                EntryPayload::Membership(Membership::from_form(form)?)
            }
        };
        Ok(Entry {
            log_id: LogId::from_form(log_id)?,
            payload,
        })
    }
}

impl Codec for Membership {
    type Form<'a> = MembershipForm;
    type OwnedForm = MembershipForm;

    fn form(&self) -> MembershipForm {
        MembershipForm {
            configs: self.get_joint_config().clone(),
            nodes: self.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }

    fn from_form(read: MembershipForm) -> Result<Self, Error> {
        // No membership has been committed yet.
        if read.configs.is_empty() && read.nodes.is_empty() {
            return Ok(Membership::default());
        }
        Membership::new(read.configs, read.nodes)
            .map_err(|error| Error::Invalid(format!("invalid Raft membership: {error}")))
    }
}

impl Codec for StoredMembership {
    type Form<'a> = (Option<LogIdForm>, MembershipForm);
    type OwnedForm = (Option<LogIdForm>, MembershipForm);

    fn form(&self) -> Self::Form<'_> {
        (self.log_id().form(), self.membership().form())
    }

    fn from_form((log_id, membership): Self::OwnedForm) -> Result<Self, Error> {
        Ok(StoredMembership::new(
            Option::from_form(log_id)?,
            Membership::from_form(membership)?,
        ))
    }
}

impl Codec for SnapshotMeta {
    type Form<'a> = (Option<LogIdForm>, (Option<LogIdForm>, MembershipForm));
    type OwnedForm = (Option<LogIdForm>, (Option<LogIdForm>, MembershipForm));

    fn form(&self) -> Self::Form<'_> {
        (self.last_log_id.form(), self.last_membership.form())
    }

    fn from_form((last_log_id, last_membership): Self::OwnedForm) -> Result<Self, Error> {
        Ok(SnapshotMeta {
            last_log_id: Option::from_form(last_log_id)?,
            last_membership: StoredMembership::from_form(last_membership)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use weir_core::NodeId;
    use weir_metadata::{Command, command::RequestId};

    use super::*;
    use crate::codec::{VERSION, decode, encode};

    fn check<T: Codec + PartialEq + Debug>(value: T) {
        let bytes = encode(&value);
        assert_eq!(decode::<T>(&bytes).unwrap(), value);
        for len in 0..bytes.len() {
            assert!(decode::<T>(&bytes[..len]).is_err(), "cut at {len}");
        }
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(decode::<T>(&longer).is_err());
        let mut newer = bytes.clone();
        newer[0] = VERSION + 1;
        assert!(decode::<T>(&newer).is_err());
    }

    fn membership() -> Membership {
        let node = |n: u64| RaftNode {
            peer_address: format!("peer-{n}:1"),
        };
        Membership::new(
            vec![[1, 2].into(), [2, 3].into()],
            BTreeMap::from([(1, node(1)), (2, node(2)), (3, node(3)), (4, node(4))]),
        )
        .unwrap()
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    #[test]
    fn values_read_back_and_damage_is_an_error() {
        check(Vote::new(3, 9));
        check(Vote::new_committed(u64::MAX, u64::MAX));
        check(Some(log_id(1, 2)));
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(Proposal {
                request: RequestId(7),
                command: Command::Activate {
                    nodes: vec![NodeId(1), NodeId(2)],
                },
            }),
            EntryPayload::Membership(membership()),
        ] {
            check(Entry {
                log_id: log_id(4, 5),
                payload,
            });
        }
        check(StoredMembership::new(Some(log_id(1, 1)), membership()));
        check(SnapshotMeta {
            last_log_id: Some(log_id(4, 5)),
            last_membership: StoredMembership::default(),
        });
    }

    #[test]
    fn a_voter_without_a_node_is_refused() {
        let form = MembershipForm {
            configs: vec![[1].into()],
            nodes: BTreeMap::new(),
        };
        assert!(Membership::from_form(form).is_err());
    }
}
