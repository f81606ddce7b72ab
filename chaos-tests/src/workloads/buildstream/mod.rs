//! Real BuildStream as a client. It is installed from PyPI, runs on simulated machines with
//! separate caches, and builds a project that needs no network.
//!
//! BuildStream itself is not under test. The error of a failed command includes its whole output.
//! Commands are never retried here, because a user would see the failure too.

mod artifact_server;
mod install;
mod machine;
mod project;
mod remotes;

pub use artifact_server::ArtifactServer;
pub use install::{BuildStream, Release};
pub use machine::{Deps, Machine, Queues};
pub use project::{Project, SourceKind};
pub use remotes::{Auth, Credentials, Part, Remote, Remotes};
