//! Shrinks a failed history. Each attempt starts a cluster, so large cuts are tried first.

use std::collections::{BTreeSet, HashSet};

use super::{
    history::History,
    model::{Model, Outcome},
    releases::Release,
    step::Step,
};

/// Returns the smallest history found that still fails. The original failed within `steps` steps.
/// `fails` runs a candidate and, if it fails in the same way, returns the number of steps that it
/// took.
pub(crate) fn shrink(
    history: &History,
    steps: usize,
    mut fails: impl FnMut(&History) -> Option<usize>,
) -> History {
    let start = |history: &History, steps| history.with_steps(history.steps[..steps].to_vec());
    let mut smallest = start(history, steps);
    let mut tried = HashSet::new();
    // A cut that did not work once rarely works later, so a round continues after a successful cut
    // instead of starting over.
    loop {
        let before = smallest.clone();
        for cut in cuts(&smallest) {
            let candidate = without_impossible_steps(&cut.apply(&smallest));
            if candidate != smallest
                && tried.insert(candidate.to_string())
                && let Some(steps) = fails(&candidate)
            {
                smallest = start(&candidate, steps);
            }
        }
        if smallest == before {
            return smallest;
        }
    }
}

enum Cut {
    OneNode,
    /// The steps that concern this release and no other.
    Release(Release),
    Verb(String),
    Position(usize),
}

fn cuts(history: &History) -> Vec<Cut> {
    let verbs: BTreeSet<_> = history.steps.iter().map(|step| step.verb()).collect();
    let mut cuts = vec![Cut::OneNode];
    cuts.extend(Release::all().map(Cut::Release));
    cuts.extend(verbs.into_iter().map(Cut::Verb));
    cuts.extend((0..history.steps.len()).rev().map(Cut::Position));
    cuts
}

impl Cut {
    fn apply(&self, history: &History) -> History {
        let stays = |(position, step): &(usize, Step)| match self {
            Cut::OneNode => true,
            Cut::Release(release) => step.releases() != [*release].into(),
            Cut::Verb(verb) => step.verb() != *verb,
            Cut::Position(removed) => position != removed,
        };
        let steps = history.steps.iter().copied().enumerate().filter(stays);
        let mut cut = history.with_steps(steps.map(|(_, step)| step));
        if matches!(self, Cut::OneNode) {
            cut.nodes = 1;
        }
        cut
    }
}

/// Returns the history without the steps that a cut has made impossible.
fn without_impossible_steps(history: &History) -> History {
    let mut model = Model::new(history);
    history.with_steps(history.steps.iter().copied().filter(|step| {
        let is_possible = model.allows(*step);
        if is_possible {
            model.apply(*step, &Outcome::default());
        }
        is_possible
    }))
}
