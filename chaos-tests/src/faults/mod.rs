//! Fault injection.
//!
//! [`rig`] provides the mechanisms: networks, volumes and disks that fail on command. [`nemesis`]
//! defines named faults on top of them, and seeded scripts that inject and heal those.

pub mod nemesis;
pub mod rig;
