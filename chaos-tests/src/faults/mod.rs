//! Fault injection.
//!
//! [`rig`] provides the mechanisms: networks, volumes and disks that fail on command. [`nemesis`]
//! defines named faults on top of them, and seeded scripts that inject and heal those.
//! [`http_proxy`] times a fault by a request to another server.

pub mod http_proxy;
pub mod nemesis;
pub mod rig;
