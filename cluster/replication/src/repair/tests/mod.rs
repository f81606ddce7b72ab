//! Clusters in one process with repair on each node: every acknowledged blob is
//! found, and ends up on its owners and nowhere else.

mod backlog;
mod catch_up;
mod changes;
mod cluster;
mod crashes;
mod frames;
mod full_stores;
mod model;
mod refill;
mod soak;
mod traffic;
mod troubles;
mod uploads;
