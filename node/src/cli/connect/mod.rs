//! The commands that connect build tools to a cluster.

mod client_config;
mod doctor;
mod login;
mod whoami;

pub(super) use self::{client_config::ClientConfig, doctor::Doctor, login::Login, whoami::Whoami};
