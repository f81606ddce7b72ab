//! Configurations of build tools, for `weir client-config` and the Connect page.
//!
//! A configuration changes nothing but caching. It limits no parallelism, keeps the user's other
//! settings and credentials, has commands that can be run twice, and reads the token as late as the
//! tool allows.

mod buildstream;
pub mod client;
mod distribution_tools;
mod grpc_tools;
mod key_value_tools;
mod limits;
mod recc_wrapper;
mod shell;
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
        is_proxied: false,
    })
}
