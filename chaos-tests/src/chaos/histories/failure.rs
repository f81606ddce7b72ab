//! The ways in which a history fails.

use std::{fmt, path::PathBuf};

/// The guarantee that was violated. Checks attach it to their errors as context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A pin is gone, and no operator removed it.
    PinLost,
    /// A pinned or retained release cannot be pulled.
    ReleaseLost,
    /// A failed build has replaced a successful one under its strong key.
    FailureReplacedSuccess,
    /// A strong or weak key points to the wrong build.
    WrongBuild,
    /// The data of an archived release is missing from the bucket.
    DeletedFromBucket,
    /// A cluster that starts from the bucket does not serve an archived release.
    NotRestorable,
    /// A release that was archived within the grace period cannot be restored.
    NotRecoverable,
    /// A node serves what was withdrawn by a command that has ended.
    WithdrawalIgnored,
    SecretOnDisk,
    SecretInBucket,
    /// A pinned release cannot be pulled, and the status does not report it.
    FalseHealth,
    /// A command exited with 0 without doing its work.
    FalseSuccess,
    /// A command still fails after the operator has followed its advice.
    AdviceFails,
    /// A store that is full of unprotected blobs rejects uploads.
    UploadsRejected,
    /// Anything else, such as a command that fails or a cluster that does not settle.
    StepFails,
}

impl fmt::Display for Kind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, out)
    }
}

#[derive(Debug)]
pub struct Failure {
    pub kind: Kind,
    /// The number of steps that had started when the history failed.
    pub steps: usize,
    pub message: String,
    /// The directory with the logs of the nodes and the output of every command.
    pub kept: PathBuf,
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind;
        let steps = self.steps;
        let kept = self.kept.display();
        write!(
            out,
            "{kind} after {steps} steps: {}\n  logs: {kept}",
            self.message
        )
    }
}
