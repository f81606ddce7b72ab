//! The protocols of the client port, [`grpc`] and [`http`], and its web pages. Handlers decode a
//! request, call `weir-service`, and encode the response.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod browse;
pub mod client_config;
pub mod grpc;
pub mod http;
pub mod ui;
