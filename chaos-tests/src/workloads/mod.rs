//! Clients of a cluster under test.
//!
//! ```text
//!  load ── a seeded load generator, which records a history of its operations
//!  load::connection ── the calls of all protocols; load::verify checks what they return
//!  client ── a blocking wrapper of a connection, for one call at a time
//!  routed_client ── a connection with TLS and a token, behind a route
//!  requests ── constructors of request messages
//!  buildstream, bazel, printed_config ── real build tools
//!  operating_system ── two nights of a large BuildStream project, and commands on its release
//!  action ── a command runner with an action cache, like recc
//!  builds ── a loop of BuildStream builds; node_gate keeps it off nodes that will stop
//!  pinned_release ── a pinned BuildStream artifact that must survive what a test does
//!  artifact_builder ── the files, directories and message of a generated artifact
//!  synthetic_artifact ── a ref with a tree of chosen files, without a build tool
//!  busy_cluster ── a fleet under builds and load, whose membership a test changes
//! ```

pub mod action;
pub mod artifact_builder;
pub mod bazel;
pub mod builds;
pub mod buildstream;
pub mod busy_cluster;
pub mod client;
pub mod load;
pub(crate) mod node_gate;
pub mod operating_system;
pub mod pinned_release;
pub mod printed_config;
pub mod project_history;
pub mod requests;
pub mod routed_client;
pub mod synthetic_artifact;
