//! Downloads of files from allowed origins.

use std::sync::Arc;

use crate::spool::Spool;

pub(crate) struct Downloader;

impl Downloader {
    pub(crate) fn new(_spool: Spool) -> Arc<Self> {
        Arc::new(Self)
    }
}
