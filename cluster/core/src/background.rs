//! The runner of background work. Each task has a name, a last run and a last error, which
//! `weir status --tasks` lists.
//!
//! A task is a loop that waits for work, and passes it to [`Task::run`]:
//!
//! ```text
//! background::spawn("retention", |task| async move {
//!     while due().await {
//!         if let Err(error) = task.run(sweep()).await { … }
//!         task.pause(CYCLE).await;
//!     }
//! });
//! ```
//!
//! Each task has its own loop, because tasks are woken by different events: a timer, a change of
//! the agreed state, a queue or a signal. Regular work that only the leader does shares
//! `weir_metadata::leader_loop`. The task list is global to the process, which runs one node.

use std::{
    fmt::Display,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    task::{AbortHandle, JoinHandle},
    time::{Instant, sleep},
};

use crate::{task, throttle::DutyCycle};

/// Maximum length of a recorded error message, in characters.
const MAX_ERROR_CHARS: usize = 500;

/// Maximum time for which [`stop`] waits. An aborted task ends at its next `await`.
const STOP_TIMEOUT: Duration = Duration::from_millis(250);

static TASKS: Mutex<Vec<Weak<Entry>>> = Mutex::new(Vec::new());

/// Starts a task, which is listed until it ends or is aborted.
pub fn spawn<F>(name: &'static str, body: impl FnOnce(Task) -> F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let task = Task::new(name);
    let entry = Arc::clone(&task.0);
    let handle = task::spawn(body(task));
    entry.spawned.get_or_init(|| handle.abort_handle());
    handle
}

/// Aborts all tasks that [`spawn`] has started, and waits for them to end. A node calls this before
/// it stops Raft and closes its store, because the tasks would report both as failures.
pub async fn stop() {
    let spawned = |entry: Arc<Entry>| entry.spawned.get().cloned();
    let tasks: Vec<_> = entries().into_iter().filter_map(spawned).collect();
    tasks.iter().for_each(AbortHandle::abort);
    let deadline = Instant::now() + STOP_TIMEOUT;
    while !tasks.iter().all(AbortHandle::is_finished) && Instant::now() < deadline {
        sleep(Duration::from_millis(1)).await;
    }
}

fn entries() -> Vec<Arc<Entry>> {
    TASKS.lock().iter().filter_map(Weak::upgrade).collect()
}

/// Returns the status of all background tasks of this process, sorted by name.
#[must_use]
pub fn list() -> Vec<TaskStatus> {
    let mut tasks: Vec<_> = entries().iter().map(|entry| entry.status()).collect();
    tasks.sort_by(|a, b| a.name.cmp(&b.name));
    tasks
}

/// The state of a background task.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskStatus {
    pub name: String,
    /// Elapsed time of the current run, or `None` while the task is idle.
    pub running_seconds: Option<u64>,
    /// Number of runs completed since the node started. `failures` counts the ones that failed.
    pub runs: u64,
    pub failures: u64,
    /// Time since the last run ended. `last_run_ms` is the duration of that run.
    pub last_run_seconds_ago: Option<u64>,
    pub last_run_ms: Option<u64>,
    /// `true` if the last run failed.
    pub failing: bool,
    /// Error message of the most recent failed run. `last_error_seconds_ago` is its age.
    pub last_error: Option<String>,
    pub last_error_seconds_ago: Option<u64>,
}

/// A handle through which a background task records its runs in the task list.
pub struct Task(Arc<Entry>);

struct Entry {
    name: &'static str,
    history: Mutex<History>,
    /// The handle that aborts the task. A task that runs on its own thread has none.
    spawned: OnceLock<AbortHandle>,
}

#[derive(Default)]
struct History {
    running_since: Option<Instant>,
    runs: u64,
    failures: u64,
    /// End time and duration of the last run.
    last_run: Option<(Instant, Duration)>,
    is_failing: bool,
    last_error: Option<(Instant, String)>,
}

impl Task {
    /// Registers a task that runs on its own thread. Asynchronous tasks use [`spawn`] instead.
    #[must_use]
    pub fn new(name: &'static str) -> Self {
        let entry = Arc::new(Entry {
            name,
            history: Mutex::default(),
            spawned: OnceLock::new(),
        });
        let mut tasks = TASKS.lock();
        tasks.retain(|task| task.strong_count() > 0);
        tasks.push(Arc::downgrade(&entry));
        Self(entry)
    }

    /// Runs a piece of work, and records its outcome.
    pub async fn run<T, E: Display>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let run = self.begin();
        let result = work.await;
        run.end(result.as_ref().err());
        result
    }

    /// Begins a run of blocking work, or of work that returns no `Result`.
    pub fn begin(&self) -> Run<'_> {
        self.0.history.lock().running_since = Some(Instant::now());
        Run(&self.0, None)
    }

    /// Sleeps for a time proportional to the duration of the last run.
    pub async fn pause(&self, cycle: DutyCycle) {
        let last_run = self.0.history.lock().last_run;
        sleep(cycle.pause(last_run.map_or(Duration::ZERO, |(_, took)| took))).await;
    }
}

/// A run in progress. Dropping it ends the run without an error.
#[must_use = "the run ends when this is dropped"]
pub struct Run<'a>(&'a Entry, Option<String>);

impl Run<'_> {
    pub fn end(mut self, error: Option<impl Display>) {
        // The alternate form includes the causes.
        let text = error.map(|error| format!("{error:#}"));
        self.1 = text.map(|text| text.chars().take(MAX_ERROR_CHARS).collect());
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        let mut history = self.0.history.lock();
        let now = Instant::now();
        history.last_run = history.running_since.take().map(|began| (now, now - began));
        history.runs += 1;
        history.is_failing = self.1.is_some();
        if let Some(error) = self.1.take() {
            history.failures += 1;
            history.last_error = Some((now, error));
        }
    }
}

impl Entry {
    fn status(&self) -> TaskStatus {
        let history = self.history.lock();
        let age = |at: Instant| at.elapsed().as_secs();
        let (failed_at, last_error) = history.last_error.clone().unzip();
        TaskStatus {
            name: self.name.into(),
            running_seconds: history.running_since.map(age),
            runs: history.runs,
            failures: history.failures,
            last_run_seconds_ago: history.last_run.map(|(end, _)| age(end)),
            last_run_ms: history.last_run.map(|(_, took)| took.as_millis() as u64),
            failing: history.is_failing,
            last_error,
            last_error_seconds_ago: failed_at.map(age),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tests take turns, because a stop ends every task of the process.
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    #[tokio::test(start_paused = true)]
    async fn a_stop_ends_a_task_in_the_middle_of_its_run() {
        let _turn = TURN.lock().await;
        let find = || list().into_iter().find(|task| task.name == "endless");
        let handle = spawn("endless", |task| async move {
            let _run = task.begin();
            std::future::pending().await
        });
        sleep(Duration::from_secs(1)).await;
        assert_eq!(find().unwrap().running_seconds, Some(1));
        stop().await;
        assert_eq!(find(), None);
        assert!(handle.await.unwrap_err().is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_listed_with_its_last_run_and_error_until_it_ends() {
        let _turn = TURN.lock().await;
        let find = || list().into_iter().find(|task| task.name == "test");
        let handle = spawn("test", |task| async move {
            for result in [Err("no quorum"), Ok(())] {
                let work = async {
                    sleep(Duration::from_secs(2)).await;
                    result
                };
                assert_eq!(task.run(work).await, result);
                task.pause(DutyCycle::new(4.0, Duration::MAX)).await;
            }
        });
        sleep(Duration::from_secs(1)).await;
        let first = find().unwrap();
        assert_eq!((first.running_seconds, first.runs), (Some(1), 0));
        sleep(Duration::from_secs(2)).await;
        assert!(find().unwrap().failing);
        sleep(Duration::from_secs(12)).await;
        let recovered = TaskStatus {
            name: "test".into(),
            running_seconds: None,
            runs: 2,
            failures: 1,
            last_run_seconds_ago: Some(3),
            last_run_ms: Some(2_000),
            failing: false,
            last_error: Some("no quorum".into()),
            last_error_seconds_ago: Some(13),
        };
        assert_eq!(find(), Some(recovered));
        handle.await.unwrap();
        assert_eq!(find(), None);
    }
}
