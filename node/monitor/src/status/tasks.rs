//! The table of background tasks.

use super::{ClusterStatus, TaskStatus, duration_text, table};

impl ClusterStatus {
    /// Formats the background tasks of the responding node as a table.
    #[must_use]
    pub fn tasks_text(&self) -> String {
        let node = &self.seen_by;
        if self.tasks.is_empty() {
            return format!("{node} runs a version that does not list its tasks\n");
        }
        let head = ["TASK", "STATE", "RUNS", "FAILED", "LAST RUN", "LAST ERROR"];
        let rows = self.tasks.iter().map(row).collect();
        format!(
            "Background tasks of {node}\n\n{}",
            table(head.map(String::from), rows)
        )
    }
}

fn row(task: &TaskStatus) -> [String; 6] {
    let ago = |seconds| format!("{} ago", duration_text(seconds));
    let state = match (task.failing, task.running_seconds) {
        (true, _) => "failing".into(),
        (false, Some(seconds)) => format!("running for {}", duration_text(seconds)),
        (false, None) => "waiting".into(),
    };
    let error = task.last_error_seconds_ago.zip(task.last_error.as_ref());
    [
        task.name.clone(),
        state,
        task.runs.to_string(),
        task.failures.to_string(),
        task.last_run_seconds_ago.map_or("never".into(), ago),
        error.map_or("-".into(), |(at, error)| format!("{}: {error}", ago(at))),
    ]
}
