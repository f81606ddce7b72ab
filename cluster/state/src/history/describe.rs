//! Describes administrative commands for the history.

use super::Description;
use crate::{ClusterState, Command};

/// Describes the change that a command would make to a state, if the history should record it.
#[must_use]
pub fn describe(state: &ClusterState, command: &Command) -> Option<Description> {
    match command {
        Command::SetRetention { text, .. } => Some(Description {
            subject: "retention rules".into(),
            old: state.retention.rules.text.clone(),
            new: text.clone(),
        }),
        _ => None,
    }
}
