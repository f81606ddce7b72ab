//! Pins one page of selected refs.
//!
//! Refs are read in batches under one [`in_place`]. A call for each ref would start threads faster
//! than they become idle, and every thread holds on to some memory.

use futures::{StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::{Digest, blocking::in_place};
use weir_proto::cluster::PinOutcome;
use weir_state::{
    NewPin, Pin, Ref, RefFlags, RefKey,
    pins::{MAX_CLIENT_PIN_BYTES, MAX_CLIENT_PINS, MAX_PIN_BYTES, MAX_PINS},
    refs::rows::named_pin,
    releases::ReleaseReader,
};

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
    /// The blob to report as missing. The CLI of earlier releases recognizes a failure only by
    /// this field.
    missing_blob: Option<Digest>,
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
        let failures =
            candidates.extract_if(.., |it| it.selected.found.is_failure() && !allows_failures);
        let mut reports = Vec::from_iter(failures.map(|it| it.rejected(FAILED_BUILD.into(), None)));

        let (state, actor) = (self.cluster.consensus.state(), &selection.actor);
        let pass = state.borrow().retention.next_pass();
        let obstacles = self.keep(&candidates, actor).await?;
        let pairs = candidates.iter().zip(&obstacles);
        let complete = Vec::from_iter(
            pairs
                .filter(|(_, obstacle)| obstacle.is_none())
                .map(|(it, _)| &it.selected),
        );
        for batch in complete.chunks(REF_BATCH_SIZE) {
            // Read the refs again. In cluster versions without named pins, nothing else protects a
            // pin that was set in the meantime.
            let refs = in_place(|| {
                batch
                    .iter()
                    .map(|it| self.unchanged(it))
                    .collect::<Result<_, _>>()
            })?;
            let commands = state.borrow().pinning(refs, new, self.cluster.now());
            for command in commands {
                self.cluster.propose(command).await?;
            }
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
                Some(lost @ Obstacle::Lost(blob)) => {
                    Ok(candidate.rejected(lost.to_string(), Some(blob)))
                }
                Some(other) => Ok(candidate.rejected(other.to_string(), None)),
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
        let (filter, mut candidates) = (&selection.filter, Vec::new());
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
        let (checker, mut marks) = (&self.checker(), Vec::new());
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
        let (_, found) = self.unchanged(one)?;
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
        let (_, mut after) = self.unchanged(&candidate.selected)?;
        let (set, mut outcome) = (self.pin_of(&after, new)?, PinOutcome::default());
        match &set {
            Some(set) if set.end() == new.pin.end() => {
                let replaced = candidate.previous.filter(|previous| previous != set);
                outcome.removed = Vec::from_iter(replaced.map(|pin| named_pin(&new.id, &pin)));
            }
            Some(set) if set.end() > new.pin.end() && !new.force => {
                outcome.longer = Some(named_pin(&new.id, set))
            }
            _ if self.cluster.consensus.state().borrow().has_releases() => {
                outcome.failure = "its pins were changed meanwhile".into()
            }
            _ => outcome.failure = no_space(&selection.actor),
        }
        // Reading the other releases of the ref would make each pin slower than the last.
        if let Some(set) = set.filter(|_| selection.filter.is_brief) {
            after = after.without_pins();
            after.set_pin(new.id.clone(), set);
        }
        Ok(Report {
            selected: updated(candidate.selected, after, selection.filter.now),
            outcome,
            missing_blob: None,
        })
    }

    fn pin_of(&self, found: &Ref, new: &NewPin) -> Result<Option<Pin>, Status> {
        let reader = ReleaseReader::new(&*self.cluster.consensus);
        reader.pin_by_id(found, &new.id).map_err(to_status)
    }

    /// Returns the current state of a selected ref. Fails if it was removed or pushed again since
    /// it was selected.
    fn unchanged(&self, one: &Selected) -> Result<(RefKey, Ref), Status> {
        match self.cluster.applied(&one.key)? {
            Some(now) if now.revision == one.found.revision => Ok((one.key.clone(), now)),
            _ => Err(Status::aborted(format!(
                "{} was removed or pushed again before it was pinned; try again",
                one.key.uri
            ))),
        }
    }
}

impl Candidate {
    fn rejected(self, failure: String, lost: Option<Digest>) -> Report {
        Report {
            missing_blob: lost.or(Some(self.selected.found.value.digest)),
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
        let mut row = self.selected.into_row()?;
        row.lacks = self
            .missing_blob
            .map(|blob| blob.to_string())
            .unwrap_or_default();
        Ok(PinOutcome {
            row: Some(row),
            ..self.outcome
        })
    }
}

fn no_space(actor: &Actor) -> String {
    let (pins, bytes) = match actor.is_client() {
        true => (MAX_CLIENT_PINS, MAX_CLIENT_PIN_BYTES),
        false => (MAX_PINS, MAX_PIN_BYTES),
    };
    format!(
        "it has reached the limit of {pins} pins or {} KiB of names and notes, which `weir finalize` \
         lifts, or its pins were changed meanwhile",
        bytes >> 10
    )
}
