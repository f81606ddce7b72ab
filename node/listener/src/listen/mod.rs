//! Listeners of a node: sockets, callers, admission of requests, and orderly shutdown.
//!
//! All ports use the same stack, and differ only in their [`PortSettings`]:
//!
//! ```text
//! accept, handshake (TLS) ─► HTTP/2, HTTP/1.1 ─► identify ─► layers (weir_daemon::serve) ─► routes
//!   Connection                                  identity,        a protocol: Caller, admission │
//!                                               access rules                                   ▼
//!                                                                                        service
//! ```
//!
//! Every request carries the `Connection` on which it arrived, including the sender's identity. A
//! protocol handler combines that with the instance that the call names into a `Caller`. The
//! functions of `service` take a `Caller`, and check its permissions first.
//!
//! Behind a proxy, `proxies` finds the client's address, and `request_end` keeps responses from
//! overtaking their requests.
//!
//! Limits are also the same for all protocols: `port` limits connections and their streams, and
//! `admission` limits memory and calls.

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
mod host_name;
mod http1;
mod identify;
pub mod local_user;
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
mod status_limit;
#[cfg(test)]
mod tls_tests;
pub mod via;
mod wrong_protocol;

pub use connections::{ConnectionCounts, ConnectionLimits};
pub use port::{GzipOffered, Port, PortSettings, SlowLink};
pub use server::{Listener, RunningServer};
