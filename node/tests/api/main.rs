//! Tests of the client port: a real server on a free port, real clients by gRPC and HTTP.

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
mod evicted;
mod hostile_names;
mod http_blobs;
mod http_results;
mod http_rights;
mod http_values;
mod http_values_faults;
mod index_only;
mod isolation;
mod references;
mod rights;
mod support;
mod tree;
mod vanishing;
