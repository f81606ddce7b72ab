//! What happens to every request before and after its handler: [`listen`] accepts, identifies and
//! admits it, and [`telemetry`] counts it.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod build_log;
pub mod config;
pub mod listen;
pub mod readiness;
pub mod spool;
pub mod telemetry;
