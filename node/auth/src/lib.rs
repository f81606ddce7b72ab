//! Authentication and authorization: [`tls`] handles certificates, and [`access`] evaluates the
//! access rules.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod access;
pub mod tls;
