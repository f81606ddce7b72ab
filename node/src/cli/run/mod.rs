//! The commands that create and run a node.

mod check_config;
mod dev;
mod init;
mod join;
mod serve;

pub(super) use self::{check_config::CheckConfig, dev::Dev, init::Init, join::Join, serve::Serve};
