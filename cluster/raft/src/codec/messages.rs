//! Serialized forms of the messages that openraft sends between nodes.

use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use serde::{Deserialize, Serialize};
use weir_core::Error;

use super::{
    Codec,
    raft_types::{LogIdForm, VoteForm},
};
use crate::{
    transport::messages::{AppendResponse, Candidacy, StreamHeader},
    types::{Entry, SnapshotMeta, TypeConfig, Vote},
};

impl Codec for Candidacy {
    type Form<'a> = (VoteForm, Option<LogIdForm>, bool);
    type OwnedForm = (VoteForm, Option<LogIdForm>, bool);

    fn form(&self) -> Self::Form<'_> {
        (self.vote.form(), self.last_log_id.form(), self.is_transfer)
    }

    fn from_form((vote, last, is_transfer): Self::OwnedForm) -> Result<Self, Error> {
        Ok(Self {
            vote: Vote::from_form(vote)?,
            last_log_id: Option::from_form(last)?,
            is_transfer,
        })
    }
}

impl Codec for VoteResponse<TypeConfig> {
    type Form<'a> = (VoteForm, bool, Option<LogIdForm>);
    type OwnedForm = (VoteForm, bool, Option<LogIdForm>);

    fn form(&self) -> Self::Form<'_> {
        let last = self.last_log_id.form();
        (self.vote.form(), self.vote_granted, last)
    }

    fn from_form((vote, granted, last): Self::OwnedForm) -> Result<Self, Error> {
        let last = Option::from_form(last)?;
        Ok(Self::new(Vote::from_form(vote)?, last, granted))
    }
}

impl Codec for AppendEntriesRequest<TypeConfig> {
    type Form<'a> = (
        VoteForm,
        Option<LogIdForm>,
        <Vec<Entry> as Codec>::Form<'a>,
        Option<LogIdForm>,
    );
    type OwnedForm = (
        VoteForm,
        Option<LogIdForm>,
        <Vec<Entry> as Codec>::OwnedForm,
        Option<LogIdForm>,
    );

    fn form(&self) -> Self::Form<'_> {
        (
            self.vote.form(),
            self.prev_log_id.form(),
            self.entries.form(),
            self.leader_commit.form(),
        )
    }

    fn from_form((vote, prev, entries, commit): Self::OwnedForm) -> Result<Self, Error> {
        Ok(Self {
            vote: Vote::from_form(vote)?,
            prev_log_id: Option::from_form(prev)?,
            entries: Vec::from_form(entries)?,
            leader_commit: Option::from_form(commit)?,
        })
    }
}

/// Serialized form of an `AppendEntriesResponse`.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendedForm {
    Success,
    PartialSuccess(Option<LogIdForm>),
    Conflict,
    HigherVote(VoteForm),
}

impl Codec for AppendResponse {
    type Form<'a> = AppendedForm;
    type OwnedForm = AppendedForm;

    fn form(&self) -> AppendedForm {
        match self {
            Self::Success => AppendedForm::Success,
            Self::PartialSuccess(last) => AppendedForm::PartialSuccess(last.form()),
            Self::Conflict => AppendedForm::Conflict,
            Self::HigherVote(vote) => AppendedForm::HigherVote(vote.form()),
        }
    }

    fn from_form(read: AppendedForm) -> Result<Self, Error> {
        Ok(match read {
            AppendedForm::Success => Self::Success,
            AppendedForm::PartialSuccess(last) => Self::PartialSuccess(Option::from_form(last)?),
            AppendedForm::Conflict => Self::Conflict,
            AppendedForm::HigherVote(vote) => Self::HigherVote(Vote::from_form(vote)?),
        })
    }
}

impl Codec for TransferLeaderRequest<TypeConfig> {
    type Form<'a> = (VoteForm, u64, Option<LogIdForm>);
    type OwnedForm = (VoteForm, u64, Option<LogIdForm>);

    fn form(&self) -> Self::Form<'_> {
        let last = self.last_log_id().copied();
        (self.from_leader().form(), *self.to_node_id(), last.form())
    }

    fn from_form((from, to, last): Self::OwnedForm) -> Result<Self, Error> {
        let last = Option::from_form(last)?;
        Ok(Self::new(Vote::from_form(from)?, to, last))
    }
}

impl Codec for StreamHeader {
    type Form<'a> = (VoteForm, <SnapshotMeta as Codec>::Form<'a>);
    type OwnedForm = (VoteForm, <SnapshotMeta as Codec>::OwnedForm);

    fn form(&self) -> Self::Form<'_> {
        (self.vote.form(), self.meta.form())
    }

    fn from_form((vote, meta): Self::OwnedForm) -> Result<Self, Error> {
        Ok(Self {
            vote: Vote::from_form(vote)?,
            meta: SnapshotMeta::from_form(meta)?,
        })
    }
}

impl Codec for SnapshotResponse<TypeConfig> {
    type Form<'a> = VoteForm;
    type OwnedForm = VoteForm;

    fn form(&self) -> VoteForm {
        self.vote.form()
    }

    fn from_form(read: VoteForm) -> Result<Self, Error> {
        Ok(Self::new(Vote::from_form(read)?))
    }
}
