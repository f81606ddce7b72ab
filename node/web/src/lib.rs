//! The web pages of a node ([`ui`]), the queries behind them ([`browse`]), and the configurations
//! that the pages and the commands print for build tools ([`client_config`]).

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod browse;
pub mod client_config;
pub mod ui;
