//! The metrics and activity records of a node.
//!
//! ```text
//!   requests, lookups ───► metrics  /metrics
//!   requests of clients ─► activity the dashboard, the build log and `weir tail`
//! ```

pub mod activity;
mod blob_sizes;
pub mod load;
mod metered_store;
pub mod metrics;
pub mod peer_bytes;
pub mod request_names;
pub mod requests;
mod traces;

pub use self::metered_store::MeteredStore;
