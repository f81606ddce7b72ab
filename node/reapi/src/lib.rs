//! Parsers for the messages that clients store: [`digest`]s, directory [`tree`]s and BuildStream's
//! [`artifact`]s. All of these are untrusted input. [`client`] calls other servers, and
//! [`transfer`] fits blobs to their limits.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod artifact;
pub mod client;
pub mod digest;
mod grpc_status;
pub mod inspect;
pub mod transfer;
pub mod tree;
