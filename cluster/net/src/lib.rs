//! Connections: [`dial`] opens all of them, [`http2`] carries gRPC between nodes and from clients, and
//! [`outbound`] reaches servers outside the cluster.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod address;
pub mod dial;
pub mod http2;
pub mod outbound;
pub mod pem;
pub mod resolver;
pub mod retry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod token;
