//! Tests of the client port: a real server on a free port, real clients by gRPC and HTTP.

#![allow(clippy::disallowed_methods, reason = "it is an independent client")]

mod action_cache;
mod asset;
mod bad_inputs;
mod bytestream;
mod calls;
mod cas;
mod closures;
mod cluster;
mod compression;
mod degraded;
mod digest_functions;
mod discovery;
mod downloads;
mod evicted;
mod failed_builds;
mod grpc_encoding;
mod gzip;
mod hostile_names;
mod http_blobs;
mod http_ranges;
mod http_results;
mod http_rights;
mod http_turborepo;
mod http_values;
mod http_values_faults;
mod index_only;
mod interrupted;
mod isolation;
mod large_results;
mod memory;
mod mirror;
mod purges;
mod references;
mod requests;
mod rights;
mod split;
mod stored_frames;
mod support;
mod tree;
mod upstream_client;
mod vanishing;
