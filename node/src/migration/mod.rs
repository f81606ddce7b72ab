//! Everything that brings the data directory of an earlier release up to date.

mod directory;
mod format1;

pub(crate) use directory::migrate;
