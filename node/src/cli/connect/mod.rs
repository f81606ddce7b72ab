//! The commands that connect build tools to a cluster.

mod client_config;
mod doctor;
mod login;
mod proxy;
mod whoami;

pub(super) use self::{
    client_config::ClientConfig, doctor::Doctor, login::Login, proxy::Proxy, whoami::Whoami,
};
