//! Generates a random history from a seed.
//!
//! With equal weights, 30 steps would rarely use a feature twice, but bugs need several steps from
//! two or three features. Each seed therefore omits about half of the features and some releases,
//! and gives the remaining steps random weights (swarm testing).

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use super::{
    history::History,
    model::{Model, Outcome},
    releases::{Release, Releases},
    step::Step,
};

/// The probabilities that a history uses a feature if it starts with one node and with three nodes,
/// and the base weights of the feature's verbs.
type Feature = ([f64; 2], &'static [(&'static str, u32)]);

/// A step that leaves a state has a higher weight than the step that enters it, because it is
/// possible less often.
#[rustfmt::skip]
const FEATURES: &[Feature] = &[
    ([1.0, 1.0], &[("release", 5), ("push", 2), ("pin", 3), ("check", 1)]),
    ([0.6, 0.5], &[("unpin", 3)]),
    ([0.45, 0.35], &[("rules", 3)]),
    ([0.6, 0.5], &[("push", 2), ("push-failure", 4), ("push-rebuild", 4)]),
    ([0.45, 0.4], &[("push", 2), ("push-bad", 4), ("relay-bad", 3), ("revert", 5), ("lift", 2)]),
    ([0.4, 0.3], &[("fill", 2)]),
    ([0.4, 0.5], &[("purge", 3)]),
    ([0.3, 0.1], &[("export", 1), ("import", 2), ("import-partial", 8)]),
    ([0.3, 1.0], &[("stop", 3), ("kill", 3), ("start", 3), ("restart", 2)]),
    ([0.15, 0.35], &[("join", 2), ("drain", 1), ("remove", 1), ("replace", 2)]),
    ([0.3, 0.15], &[("clock", 2)]),
    ([0.2, 0.15], &[("rot", 2)]),
    ([0.45, 0.2], &[("snapshot", 1), ("rollback", 2)]),
    ([0.3, 0.2], &[("backup", 1), ("restore", 3)]),
    ([0.2, 0.15], &[("backup", 1), ("reinit", 1), ("reinit-from-backup", 2), ("rejoin", 8)]),
    ([0.5, 0.7], &[("recover", 2), ("rejoin", 10)]),
    ([0.9, 0.45], &[("archive", 12), ("sync", 6), ("collect", 4), ("take-over", 3), ("bring-back", 2)]),
    ([0.5, 0.3], &[("standby", 3), ("fail-over", 1), ("rebuild", 1)]),
    ([0.4, 0.3], &[("flip", 2), ("truncate", 2), ("delete", 1), ("truncate-backup", 1), ("repair", 6)]),
    ([0.1, 0.3], &[("partition", 4)]),
];

/// The probability that a selected step is kept although it changes nothing in the model.
const REPEAT_CHANCE: f64 = 0.2;

/// The final steps of every history. Data that has wrongly lost its protection stays readable until
/// something deletes it.
const DELETIONS: [Step; 2] = [Step::Collect, Step::Fill];

/// The fraction of seeds that use real BuildStream, which takes seconds for each push and pull.
const BUILDSTREAM_SHARE: f64 = 0.15;

/// Generates `steps` random steps, followed by the `DELETIONS` that are possible.
pub fn generate(seed: u64, steps: usize) -> History {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut history = History {
        nodes: if rng.random() { 1 } else { 3 },
        has_short_grace: rng.random(),
        steps: Vec::new(),
    };
    let mut choices = select_choices(&mut rng, history.nodes);
    let mut model = Model::new(&history);
    // In every third history, about a fifth of the steps advance the time.
    if seed.is_multiple_of(3) {
        let waits = Step::all()
            .into_iter()
            .filter(|step| matches!(step, Step::Wait(_)));
        choices.retain(|(_, steps)| !matches!(steps[..], [Step::Clock(_), ..]));
        choices.push((
            1 + choices.iter().map(|choice| choice.0).sum::<u32>() / 12,
            waits.collect(),
        ));
    }
    // In every fourth history, about a quarter of the steps are pushes by merge requests.
    if seed % 4 == 3 {
        let steps = Step::all()
            .into_iter()
            .filter(|step| step.merge_request().is_some());
        choices.push((
            1 + choices.iter().map(|choice| choice.0).sum::<u32>() / 4,
            steps.collect(),
        ));
    }
    // In every fifth history, faults interrupt the rounds of the archive.
    if seed.is_multiple_of(5) {
        let total: u32 = choices.iter().map(|choice| choice.0).sum();
        for (verb, share) in [
            ("archive", 4),
            ("hold", 4),
            ("release", 2),
            ("interrupt", 1),
        ] {
            let steps = Step::all().into_iter().filter(|step| step.verb() == verb);
            let steps = steps.filter(|step| !step.releases().contains(&Release::BUILT));
            choices.push((1 + total / share, steps.collect()));
        }
    }
    while history.steps.len() < steps {
        let is_possible = |step: &Step| model.allows(*step) && history.steps.last() != Some(step);
        let (_, steps) = choices
            .choose_weighted(&mut rng, |choice| choice.0)
            .expect("weights are positive");
        let possible: Vec<Step> = steps.iter().copied().filter(is_possible).collect();
        if let Some(step) = possible.choose(&mut rng) {
            let before = model.clone();
            model.apply(*step, &Outcome::default());
            if model != before || rng.random_bool(REPEAT_CHANCE) {
                history.steps.push(*step);
            }
        }
    }
    history
        .steps
        .extend(DELETIONS.into_iter().filter(|step| model.allows(*step)));
    history
}

/// Selects the verbs that a history uses. Returns the weight and the steps of each verb.
fn select_choices(rng: &mut SmallRng, nodes: usize) -> Vec<(u32, Vec<Step>)> {
    let synthetic: Vec<_> = Release::all()
        .filter(|release| *release != Release::BUILT)
        .collect();
    let count = rng.random_range(4..=synthetic.len());
    let mut releases: Releases = synthetic.sample(rng, count).copied().collect();
    releases.extend(rng.random_bool(BUILDSTREAM_SHARE).then_some(Release::BUILT));
    let mut steps = Step::all();
    steps.retain(|step| step.releases().is_empty() || !step.releases().is_disjoint(&releases));
    // Sparing one node makes it more likely that several steps affect the same node.
    let spared = rng.random_range(2..=3);
    steps.retain(|step| step.position() != Some(spared));

    let mut choices = Vec::new();
    for (chances, verbs) in FEATURES {
        if rng.random_bool(chances[usize::from(nodes > 1)]) {
            for (verb, weight) in *verbs {
                let steps = steps.iter().copied().filter(|step| step.verb() == *verb);
                choices.push((weight * rng.random_range(1..=3), steps.collect()));
            }
        }
    }
    choices
}
