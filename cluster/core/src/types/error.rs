//! Error type of the cluster crate, with variants named by meaning.
//!
//! The variant tells the caller whether to retry on another node ([`Error::is_about_the_node`]),
//! report the error to the client, or stop. Errors stay typed until they reach a protocol handler,
//! which maps them to status codes.

use std::{fmt, io, sync::Arc};

use super::{
    digest::Digest,
    ids::{Epoch, NodeId},
    key::UnknownKeyspace,
};

/// Error of an operation on blobs or on the cluster.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The blob does not exist. Used only when that is certain.
    #[error("blob {0} not found")]
    NotFound(Digest),

    /// The received bytes do not match the stated digest.
    #[error("bytes do not match digest {digest}: {mismatch}")]
    Mismatch { digest: Digest, mismatch: Mismatch },

    /// The request is invalid, and retrying will not help.
    #[error("{0}")]
    Invalid(String),

    /// A request or stored data has a version that this node does not support.
    #[error("{0}")]
    Unsupported(String),

    /// A range begins past the end of the blob.
    #[error("offset {offset} is past the end of blob {digest}")]
    OutOfRange { digest: Digest, offset: u64 },

    /// The volume is full of blobs that cannot be evicted, or a limit named in the message was
    /// reached. Nothing was stored.
    #[error("{0}")]
    Exhausted(String),

    /// A copy on this node's disk is damaged, and has been quarantined.
    #[error("the copy of blob {0} on this node is damaged")]
    Corrupt(Digest),

    /// This node's volume was taken out of service after an I/O error.
    #[error("volume is out of service: {0}")]
    Fenced(String),

    /// The caller's placement is older than this node's.
    #[error("epoch {theirs} is out of date, this node is at epoch {ours}")]
    StaleEpoch { theirs: Epoch, ours: Epoch },

    /// A node did not respond, or not in time. The request may still have been executed.
    #[error("{node} did not respond: {cause}")]
    Unreachable { node: NodeId, cause: String },

    /// Too few nodes responded. The request may still have been executed.
    #[error("{0}")]
    NoQuorum(QuorumError),

    /// Reading or writing this node's files failed.
    #[error("{doing}")]
    Io {
        doing: String,
        #[source]
        source: Arc<io::Error>,
    },

    /// An internal invariant was violated. This is a bug, and not the caller's fault.
    #[error("internal error: {0}")]
    Internal(String),
}

/// The way in which received bytes differ from their stated digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mismatch {
    Hash { actual: Digest },
    TooShort { got: u64 },
    TooLong,
}

/// Details of an operation for which too few nodes responded.
#[derive(Debug, Clone)]
pub struct QuorumError {
    /// The operation that failed, such as "write blob".
    pub doing: &'static str,
    pub needed: usize,
    pub got: usize,
    pub causes: Vec<(NodeId, String)>,
}

impl Error {
    pub fn io(doing: impl Into<String>, source: io::Error) -> Self {
        Self::Io {
            doing: doing.into(),
            source: Arc::new(source),
        }
    }

    /// Returns `true` if the error is specific to one node, so that another node may succeed.
    #[must_use]
    pub fn is_about_the_node(&self) -> bool {
        match self {
            Self::NotFound(_)
            | Self::Exhausted(_)
            | Self::Corrupt(_)
            | Self::Fenced(_)
            | Self::StaleEpoch { .. }
            | Self::Unreachable { .. }
            | Self::NoQuorum(_)
            | Self::Io { .. }
            | Self::Unsupported(_)
            | Self::Internal(_) => true,
            Self::Mismatch { .. } | Self::Invalid(_) | Self::OutOfRange { .. } => false,
        }
    }
}

impl From<UnknownKeyspace> for Error {
    fn from(unknown: UnknownKeyspace) -> Self {
        Self::Unsupported(unknown.to_string())
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hash { actual } => write!(f, "they hash to {actual}"),
            Self::TooShort { got } => write!(f, "only {got} bytes were received"),
            Self::TooLong => f.write_str("more bytes were received than its size"),
        }
    }
}

impl fmt::Display for QuorumError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cannot {}: {} of {} required nodes responded",
            self.doing, self.got, self.needed
        )?;
        for (index, (node, cause)) in self.causes.iter().enumerate() {
            let lead = if index == 0 { "; " } else { ", " };
            write!(f, "{lead}node {node}: {cause}")?;
        }
        Ok(())
    }
}
