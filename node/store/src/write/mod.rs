//! Writes of new blobs. Small ones go through the [`appender`] into segments; each large one is
//! streamed into its own [`mod@file`].

pub(crate) mod appender;
pub(crate) mod committer;
pub(crate) mod file;
pub(crate) mod large;
pub(crate) mod small;
pub(crate) mod speed;
