//! Runs one history in its own trial.

use std::{sync::mpsc, time::Duration};

use anyhow::{Context, Result};

use super::{
    failure::{Failure, Kind},
    history::History,
    operator::Operator,
};
use crate::{
    Trial,
    harness::{
        object_storage::Bucket,
        stepped_time::{MemoryBucket, SteppedTime},
        tools::Missing,
    },
};

/// The fixed part and the per-step part of a trial's timeout. The fixed part includes the
/// installation of BuildStream.
const BASE_TIMEOUT: Duration = Duration::from_secs(900);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a history.
#[derive(Debug, Default)]
pub struct Played {
    /// Steps that were impossible, or had no effect, because of the result of an earlier step.
    pub skipped: Vec<String>,
    /// `true` if real BuildStream pulled a release at the end.
    pub(crate) has_pulled_with_buildstream: bool,
    pub failure: Option<Failure>,
}

/// Runs a history under a new prefix in a bucket. An error means that the history could not be run;
/// a violated guarantee is returned in [`Played::failure`].
pub fn play(trial: &Trial, history: &History, bucket: &Bucket) -> Result<Played> {
    let time = history
        .skips_time()
        .then(|| SteppedTime::new(trial))
        .transpose()?;
    let stepped_bucket = time.as_ref().map(MemoryBucket::start).transpose()?;
    let bucket = stepped_bucket
        .as_deref()
        .unwrap_or(bucket)
        .with_new_prefix();
    let mut played = Played::default();
    let mut steps = 0;
    let mut operator = Operator::start(trial, history, bucket, time)?;
    let mut play_all = || {
        for step in &history.steps {
            steps += 1;
            trial.step(step);
            if !operator.perform(*step).with_context(|| step.to_string())? {
                played.skipped.push(step.to_string());
            }
        }
        trial.step("final check");
        played.has_pulled_with_buildstream = operator.finish().context("final check")?;
        anyhow::Ok(())
    };
    match play_all() {
        Ok(()) => {}
        Err(error) if error.is::<Missing>() => return Err(error),
        Err(error) => {
            trial.keep();
            played.failure = Some(Failure {
                kind: error.downcast_ref().copied().unwrap_or(Kind::StepFails),
                steps,
                message: format!("{error:#}"),
                kept: trial.dir().to_owned(),
            });
        }
    }
    Ok(played)
}

impl History {
    /// Returns the time after which the history's trial counts as hung.
    pub fn limit(&self) -> Duration {
        BASE_TIMEOUT + STEP_TIMEOUT * self.steps.len() as u32
    }

    /// Returns the command that replays the history.
    pub fn replay_command(&self) -> String {
        format!("chaos histories --replay '{self}'")
    }

    /// Like [`play`], but creates its own trial.
    pub fn attempt(&self, bucket: &Bucket) -> Result<Played> {
        let history = self.clone();
        let bucket = bucket.clone();
        let (sender, played) = mpsc::channel();
        let body = move |trial: &Trial| Ok(sender.send(play(trial, &history, &bucket)?)?);
        Trial::attempt("history", self.limit(), body).map_err(|(error, _)| error)?;
        Ok(played.recv()?)
    }
}
