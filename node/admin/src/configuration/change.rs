//! A change of the configuration that has been validated, but not yet proposed.

use tonic::Status;
use weir_metadata::{ClusterState, Command};

use crate::{cluster_handle::ClusterHandle, guard::Guard};

#[derive(Default)]
pub(crate) struct Change {
    /// The command to propose, or `None` if the cluster is configured this way already.
    pub(crate) command: Option<Command>,
    /// The message that a `set` command prints on success.
    message: String,
    pub(crate) warnings: Vec<String>,
    pub(crate) effects: Vec<String>,
}

impl Change {
    pub(crate) fn new(command: Command, message: impl Into<String>) -> Self {
        Self {
            command: Some(command),
            ..Self::none(message)
        }
    }

    pub(crate) fn none(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            ..Self::default()
        }
    }

    /// Proposes the command if the guard lets it pass in `state`. Returns the message, followed by
    /// one line for each effect and warning.
    pub(crate) async fn commit(
        mut self,
        cluster: &ClusterHandle,
        state: &ClusterState,
        guard: &Guard,
    ) -> Result<String, Status> {
        if let Some(command) = self.command {
            match guard.check(state, &command)? {
                Some(preview) => self.message = preview,
                None => cluster.propose(command).await?,
            }
        }
        let message = [vec![self.message], self.effects]
            .concat()
            .join("\neffect: ");
        Ok([vec![message], self.warnings].concat().join("\nwarning: "))
    }
}
