//! The sections of `weir.toml` that set up ports and limit requests.

mod api;
mod listen;
mod proxies;
mod shutdown;

pub use self::{
    api::{ANNOUNCED_BATCH_BYTES, ApiConfig, MAX_CLOSURE_DIGESTS},
    listen::ListenConfig,
    proxies::TrustedProxy,
    shutdown::ShutdownConfig,
};
pub(crate) use self::{listen::DEFAULT_CONNECTIONS, proxies::ProxyMechanism};
