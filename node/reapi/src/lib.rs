//! The messages that clients store: [`digest`]s, directory [`tree`]s and BuildStream's [`artifact`]s.
//! All of it is untrusted input. [`client`] calls servers. Internal to Weir.

pub mod artifact;
pub mod client;
pub mod digest;
mod grpc_status;
pub mod inspect;
pub mod tree;
