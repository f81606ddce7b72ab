//! The archive in object storage.

pub(crate) mod backups;
pub(crate) mod bucket;
