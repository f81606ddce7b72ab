//! Who is calling and what they may do: [`tls`] has the certificates, and [`access`] the rules.
//! Internal to Weir, except for what `weir_node` exports.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod access;
pub mod tls;
