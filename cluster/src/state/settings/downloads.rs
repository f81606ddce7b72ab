//! Settings of the remote downloader.

use serde::{Deserialize, Serialize};

/// The origins that nodes may download from, and the limits of a download.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Downloads {
    /// Empty turns downloads off.
    pub allow: Vec<String>,
    pub max_bytes: u64,
    pub timeout_seconds: u32,
}

impl Downloads {
    pub(in crate::state) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for Downloads {
    fn default() -> Self {
        Self {
            allow: Vec::new(),
            max_bytes: 2 << 30,
            timeout_seconds: 600,
        }
    }
}
