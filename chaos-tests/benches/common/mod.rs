//! Code that the benchmarks share. Each benchmark is a program of its own and includes this module.
//!
//! | module | contents |
//! |---|---|
//! | `launcher` | starts Weir nodes, and deletes their files afterwards |
//! | `blob`, `requests` | test data, and gRPC requests that are encoded in advance |
//! | `client`, `load` | a gRPC client that costs little CPU time, and concurrent calls with it |
//! | `imported_tree` | pushes and pulls by a real BuildStream |
//! | `pushes` | the latency of pushes while something else happens |
//! | `table`, `baseline` | medians, Markdown tables, and the comparison of two builds |

#![allow(dead_code, reason = "each benchmark uses only a part of this module")]

pub(crate) mod baseline;
pub(crate) mod blob;
pub(crate) mod client;
pub(crate) mod imported_tree;
pub(crate) mod launcher;
pub(crate) mod load;
pub(crate) mod pushes;
pub(crate) mod requests;
pub(crate) mod table;

use weir_chaos_tests::harness::link::LinkShape;

/// The link to a distant client or node.
pub(crate) const DISTANT: LinkShape = LinkShape::of_millis(25);

pub(crate) const KIB: usize = 1 << 10;
pub(crate) const MIB: usize = 1 << 20;
