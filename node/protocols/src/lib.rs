//! The protocols of the client port, [`grpc`] and [`http`]. Handlers decode a request, call
//! `weir-cache`, and encode the response.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod grpc;
pub mod http;
