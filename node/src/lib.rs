//! One node of a Weir cluster: the services that clients call by gRPC and HTTP,
//! and the commands of the `weir` binary.
//!
//! [`assemble`] creates every part and connects them: begin to read there.

pub mod access;
pub mod admin;
mod archive;
pub mod assemble;
mod background;
mod backup;
mod browse;
mod builds;
mod chunk_search;
pub mod cli;
mod client_config;
mod clock;
pub mod config;
pub mod data_dir;
mod download;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod grpc;
pub mod http;
mod inspect;
mod joining;
pub mod listen;
mod outbound;
pub mod readiness;
pub mod removals;
pub mod serve;
mod service;
mod spool;
pub mod status;
pub mod telemetry;
mod text_file;
pub mod tls;
mod ui;
mod upstream;

use weir_cluster::disk::open_files;
pub use weir_store as store;
