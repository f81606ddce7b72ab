//! The `weir` program: its commands, its configuration, and the wiring of a node.
//!
//! Start reading at [`assemble`], which creates and connects all components. The modules that only
//! re-export items exist to give them stable paths.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod allocator;
pub mod assemble;
mod background;
pub mod cli;
pub mod config;
pub mod data_dir;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod panics;
pub mod serve;
pub mod telemetry;

#[doc(hidden)]
pub use allocator::HEAP_COUNTER;
pub use weir_admin::status;
pub use weir_server::readiness;
pub use weir_service::removals;
pub use weir_store as store;

/// Access rules.
pub mod access {
    #[doc(hidden)]
    pub use weir_auth::access::Right;
    pub use weir_auth::access::{Access, AccessSource, DocumentError, Permission};
}

/// The services of the admin port.
pub mod admin {
    pub use weir_admin::{Admin, AdminParts};
}

/// The gRPC services of the client port.
pub mod grpc {
    pub use weir_api::grpc::Health;
}

/// The HTTP routes of the client port.
pub mod http {
    pub use weir_api::http::{Usage, UsageSource};
}

/// Ports and their connections.
pub mod listen {
    pub use weir_server::listen::{ConnectionCounts, Listener, Port, PortSettings, RunningServer};
}

/// Certificates and keys.
pub mod tls {
    pub use weir_auth::tls::{
        ClusterCa, PeerTlsMode, Tls, TlsConfig, TlsError, TlsFindings, check, read_certificates,
        read_identity,
    };
}
