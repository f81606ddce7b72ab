//! Listeners of a node: sockets, callers, admission of requests, and orderly shutdown.
//!
//! All ports have one stack; a port differs by its [`PortSettings`] alone:
//!
//! ```text
//! accept, handshake (TLS) ─► HTTP/2, HTTP/1.1 ─► identify ─► layers (weir_node::serve) ─► routes
//!   Connection                                  identity,        a protocol: Caller, admission │
//!                                               access rules                                   ▼
//!                                                                                        service
//! ```
//!
//! Every request carries the `Connection` that it came by, with who has sent it. A protocol
//! makes a `Caller` of that and the instance that a call names. The functions of `service`
//! take one, and first ask it whether it may.
//!
//! Behind a proxy, `proxies` finds the client's address, and `request_end` keeps responses from
//! overtaking their requests.
//!
//! Limits are the same for all protocols, too: `port` has those of connections and their
//! streams, `admission` those of memory and calls.

mod accept;
pub mod admission;
pub mod caller;
mod connections;
mod deadline;
mod flood;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod grpc_status;
mod handshake;
mod http1;
mod identify;
pub mod instance;
pub mod metadata;
pub mod notes;
mod port;
mod protocols;
pub(crate) mod proxies;
mod proxy_protocol;
#[cfg(test)]
mod proxy_tests;
mod quota;
pub mod request_end;
mod server;
#[cfg(test)]
mod tls_tests;
pub mod via;
mod wrong_protocol;

pub use connections::{ConnectionCounts, ConnectionLimits};
pub use port::{GzipOffered, Port, PortSettings};
pub use server::{Listener, RunningServer};
