//! The commands for permissions, credentials and the history of changes.

mod access;
mod ca_rotation;
mod certs;
mod client_token;
mod cluster_ca;
mod history;
mod join_token;
mod revert;

pub(super) use self::{
    access::Access, certs::Certs, client_token::ClientToken, cluster_ca::ClusterCa,
    history::History, join_token::JoinToken, revert::Revert,
};
