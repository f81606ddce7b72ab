//! Errors from opening a store, and from using a closed one.

use std::io;

use weir_core::{Error, types::key::UnknownKeyspace};

/// The reason why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Config(String),
    #[error("the store was written by another version of weir; start it with that version: {0}")]
    Unknown(#[from] UnknownFormat),
    #[error("{doing}")]
    Io {
        doing: &'static str,
        #[source]
        source: io::Error,
    },
}

/// The error for intact data in a format that this version cannot read. Such data is left
/// untouched, and is never mistaken for damage or for a blob of another keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFormat {
    #[error("format {0} is not supported by this version")]
    Version(u32),
    #[error(transparent)]
    Keyspace(#[from] UnknownKeyspace),
}

impl OpenError {
    pub(crate) fn io(doing: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| match UnknownFormat::of(&source) {
            Some(unknown) => Self::Unknown(unknown),
            None => Self::Io { doing, source },
        }
    }
}

impl UnknownFormat {
    /// Extracts the `UnknownFormat` that caused an I/O error, if there is one.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<UnknownFormat> for io::Error {
    fn from(unknown: UnknownFormat) -> Self {
        Self::new(io::ErrorKind::InvalidData, unknown)
    }
}

/// Returns the error for a request that arrives after the store was closed.
pub(crate) fn closed() -> Error {
    Error::Fenced("the store is closed".into())
}
