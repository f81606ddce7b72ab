//! Released Rust names that remain as hidden aliases, which `.ci/api` cannot see.
//!
//! Protects: code that uses these names still compiles.

#![allow(deprecated, unused_imports)]

use weir_cluster::{
    blob::CHUNK_BYTES,
    journal::disk,
    peer::{
        Usage,
        dial::{by, endpoint},
        http2::Http2Settings,
    },
    repair::plan::chunks,
    replication::Lacking,
    results,
    retention::{Clock, Holding, Keeper, Retention},
    words::error::Shortfall,
};
use weir_node::{
    access::Right,
    assemble::Starting,
    telemetry::{TraceConfig, requests::Answering},
};

const _: () = {
    let _ = Http2Settings::server;
    let _ = Keeper::judge;
};
