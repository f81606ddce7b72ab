//! The messages that clients store: [`digest`]s, directory [`tree`]s and BuildStream's [`artifact`]s.
//! All of it is untrusted input. [`client`] calls servers. Internal to Weir.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod artifact;
pub mod client;
pub mod digest;
mod grpc_status;
pub mod inspect;
pub mod tree;
