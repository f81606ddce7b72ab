//! Configurations of build tools, for `weir client-config` and the Connect page.

mod buildstream;
pub mod client;
mod distribution_tools;
mod grpc_tools;
mod key_value_tools;
mod limits;
pub mod tools;

use self::client::{Auth, Client, DEFAULT_DIR, Role};

/// The BuildStream configuration for a server, with credentials in `~/.config/weir`.
pub fn buildstream_config(url: &str, private_ca: bool, role: Role, auth: Auth) -> String {
    buildstream::config(&Client {
        url: url.to_owned(),
        private_ca,
        role,
        auth,
        instance: String::new(),
        dir: DEFAULT_DIR.to_owned(),
        other: None,
        executor: None,
        anonymous: None,
    })
}
