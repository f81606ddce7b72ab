//! Pins one page of selected refs.
//!
//! Refs are read in batches under one [`in_place`]. A call for each ref would start threads faster
//! than they become idle, and every thread holds on to some memory.

use futures::{StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::blocking::in_place;
use weir_metadata::{
    Command, NewPin, Pin, Ref, RefFlags, refs::rows::named_pin, releases::ReleaseReader,
};
use weir_proto::cluster::PinOutcome;

use super::{Actor, CLOSURE_BATCH_SIZE, Outcomes, updated};
use crate::{
    refs::{REF_BATCH_SIZE, Refs, Selected, Selection, damage::Obstacle},
    to_status,
};

const FAILED_BUILD: &str =
    "it is a failed build; rebuild it with `bst build --retry-failed`, or add --allow-failed";

/// A ref that is to be pinned.
struct Candidate {
    selected: Selected,
    /// The ref's active pin that has the same name and owner as the new one.
    previous: Option<Pin>,
}

/// The outcome of pinning one ref. Its row is built only when it is sent.
struct Report {
    selected: Selected,
    outcome: PinOutcome,
}

impl Refs {
    pub(crate) async fn pin_page(
        &self,
        mut page: Vec<Selected>,
        new: &NewPin,
        allows_failures: bool,
        selection: &Selection,
    ) -> Result<Outcomes, Status> {
        self.inspect_selected(&mut page).await;
        let mut candidates = in_place(|| self.candidates(page, new, selection))?;
        let failures = candidates.extract_if(.., |candidate| {
            candidate.selected.found.is_failure() && !allows_failures
        });
        let mut reports =
            Vec::from_iter(failures.map(|candidate| candidate.rejected(FAILED_BUILD.into())));

        let state = self.cluster.consensus.state();
        let actor = &selection.actor;
        let pass = state.borrow().retention.next_pass();
        let obstacles = self.keep(&candidates, actor).await?;
        let pairs = candidates.iter().zip(&obstacles);
        let complete = Vec::from_iter(
            pairs
                .filter(|(_, obstacle)| obstacle.is_none())
                .map(|(candidate, _)| &candidate.selected),
        );
        for batch in complete.chunks(REF_BATCH_SIZE) {
            let refs = batch
                .iter()
                .map(|selected| (selected.key.clone(), selected.found.revision))
                .collect();
            let add = Command::AddPin {
                refs,
                new: new.clone(),
                now: self.cluster.now(),
            };
            self.cluster.propose(add).await?;
        }
        if pass != state.borrow().retention.next_pass() {
            // A retention pass has ended in the meantime, and the next one may reach these refs
            // late, so mark them again.
            self.keep(&candidates, actor).await?;
        }

        let others = candidates
            .into_iter()
            .zip(obstacles)
            .map(|(candidate, obstacle)| match obstacle {
                None => self.confirm(candidate, new, selection),
                Some(obstacle) => Ok(candidate.rejected(obstacle.to_string())),
            });
        reports.extend(in_place(|| others.collect::<Result<Vec<_>, _>>())?);
        Ok(stream::iter(reports).map(Report::into_outcome).boxed())
    }

    /// Returns the refs of a page that are to be pinned. Weak keys are meant to move, so they are
    /// skipped unless the selection names them. A weak key that already has this pin is included,
    /// so that the pin can be extended.
    fn candidates(
        &self,
        page: Vec<Selected>,
        new: &NewPin,
        selection: &Selection,
    ) -> Result<Vec<Candidate>, Status> {
        let filter = &selection.filter;
        let mut candidates = Vec::new();
        for selected in page {
            let previous = self
                .pin_of(&selected.found, new)?
                .filter(|pin| pin.holds_at(filter.now));
            let is_weak = selected.found.flags.contains(RefFlags::WEAK);
            if !is_weak || previous.is_some() || filter.names_key_of(&selected.key) {
                candidates.push(Candidate { selected, previous });
            }
        }
        Ok(candidates)
    }

    /// Marks the blobs of refs for retention on all nodes. Returns for each ref the reason why it
    /// cannot be pinned, if any.
    async fn keep(
        &self,
        refs: &[Candidate],
        actor: &Actor,
    ) -> Result<Vec<Option<Obstacle>>, Status> {
        let checker = &self.checker();
        let mut marks = Vec::new();
        for Candidate { selected: one, .. } in refs {
            marks.push(async move {
                let _permit = self.client_permit(actor).await;
                if self.is_over_limit(one)? {
                    return Ok(Some(Obstacle::OverLimit));
                }
                checker.prepare_pin(&one.key, &one.found).await
            });
        }
        // With a limit, each ref has to be counted before the next one is checked.
        let concurrency = if self.monitor.has_build_reserve() {
            1
        } else {
            CLOSURE_BATCH_SIZE
        };
        stream::iter(marks)
            .buffered(concurrency)
            .try_collect()
            .await
    }

    /// Returns `true` if a pin of this ref would need space that the build reserve does not leave.
    fn is_over_limit(&self, one: &Selected) -> Result<bool, Status> {
        if !self.monitor.is_at_retention_limit() {
            return Ok(false);
        }
        let found = self.unchanged(one)?;
        let is_archived = self.cluster.consensus.state().borrow().is_archived(&found);
        Ok(!(is_archived || found.value.index_only || found.is_pinned_at(self.cluster.now())))
    }

    /// Determines the outcome of the proposal for one ref from the applied state.
    fn confirm(
        &self,
        candidate: Candidate,
        new: &NewPin,
        selection: &Selection,
    ) -> Result<Report, Status> {
        let mut after = self.unchanged(&candidate.selected)?;
        let set = self.pin_of(&after, new)?;
        let mut outcome = PinOutcome::default();
        match &set {
            Some(set) if set.end() == new.pin.end() => {
                let replaced = candidate.previous.filter(|previous| previous != set);
                outcome.removed = Vec::from_iter(replaced.map(|pin| named_pin(&new.id, &pin)));
            }
            Some(set) if set.end() > new.pin.end() && !new.force => {
                outcome.longer = Some(named_pin(&new.id, set))
            }
            _ => outcome.failure = "its pins were changed meanwhile".into(),
        }
        // Reading the other releases of the ref would make each pin slower than the last.
        if let Some(set) = set.filter(|_| selection.filter.is_brief) {
            after = after.without_pins();
            after.set_pin(new.id.clone(), set);
        }
        Ok(Report {
            selected: updated(candidate.selected, after, selection.filter.now),
            outcome,
        })
    }

    fn pin_of(&self, found: &Ref, new: &NewPin) -> Result<Option<Pin>, Status> {
        let reader = ReleaseReader::new(&*self.cluster.consensus);
        reader.pin_by_id(found, &new.id).map_err(to_status)
    }

    /// Returns the current state of a selected ref. Fails if it was removed or pushed again since
    /// it was selected.
    fn unchanged(&self, one: &Selected) -> Result<Ref, Status> {
        match self.cluster.applied(&one.key)? {
            Some(now) if now.revision == one.found.revision => Ok(now),
            _ => Err(Status::aborted(format!(
                "{} was removed or pushed again before it was pinned; try again",
                one.key.uri
            ))),
        }
    }
}

impl Candidate {
    fn rejected(self, failure: String) -> Report {
        Report {
            selected: self.selected,
            outcome: PinOutcome {
                failure,
                ..PinOutcome::default()
            },
        }
    }
}

impl Report {
    fn into_outcome(self) -> Result<PinOutcome, Status> {
        Ok(PinOutcome {
            row: Some(self.selected.into_row()?),
            ..self.outcome
        })
    }
}
