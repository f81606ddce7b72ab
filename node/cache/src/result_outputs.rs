//! Extracts the blobs that an action result references.
//!
//! Every lookup needs them. Decoding the whole result would take many times its size, so only
//! digests and inline contents are read.

use bytes::Bytes;
use prost::Message;
use weir_core::{Digest, Error, Keyspace};
use weir_proto::reapi;
use weir_reapi::digest;

/// A blob that an action result references.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Output {
    pub(super) digest: Digest,
    /// `true` if the blob is the Tree or root Directory of an output directory.
    pub(super) is_directory: bool,
    /// The blob's bytes if the result inlines them; otherwise empty.
    pub(super) contents: Bytes,
}

/// The fields of an ActionResult that concern blobs.
#[derive(Message)]
struct Outputs {
    #[prost(message, repeated, tag = "2")]
    files: Vec<File>,
    #[prost(message, repeated, tag = "3")]
    directories: Vec<Directory>,
    #[prost(bytes = "bytes", tag = "5")]
    stdout_raw: Bytes,
    #[prost(message, optional, tag = "6")]
    stdout_digest: Option<reapi::Digest>,
    #[prost(bytes = "bytes", tag = "7")]
    stderr_raw: Bytes,
    #[prost(message, optional, tag = "8")]
    stderr_digest: Option<reapi::Digest>,
}

/// The fields of an OutputFile that concern blobs.
#[derive(Message)]
struct File {
    #[prost(message, optional, tag = "2")]
    digest: Option<reapi::Digest>,
    #[prost(bytes = "bytes", tag = "5")]
    contents: Bytes,
}

/// The fields of an OutputDirectory that concern blobs.
#[derive(Message)]
struct Directory {
    #[prost(message, optional, tag = "3")]
    tree_digest: Option<reapi::Digest>,
    #[prost(message, optional, tag = "5")]
    root_directory_digest: Option<reapi::Digest>,
}

/// Returns the blobs that a result references, except the empty blob. Inlined outputs are included,
/// because a client may read any output by its digest.
pub(super) fn outputs(result: &Bytes, space: Keyspace) -> Result<Vec<Output>, Error> {
    let invalid = |error: String| Error::Invalid(format!("the result cannot be read: {error}"));
    let result = Outputs::decode(result.clone()).map_err(|error| invalid(error.to_string()))?;
    let files = result.files.into_iter();
    let files = files.map(|file| (file.digest, file.contents)).chain([
        (result.stdout_digest, result.stdout_raw),
        (result.stderr_digest, result.stderr_raw),
    ]);
    let files = files.map(|(digest, contents)| (digest, false, contents));
    let directories = result.directories.into_iter().flat_map(|directory| {
        let both = [directory.tree_digest, directory.root_directory_digest];
        both.map(|digest| (digest, true, Bytes::new()))
    });
    let mut outputs = Vec::new();
    for (digest, is_directory, contents) in files.chain(directories) {
        let Some(digest) = digest else { continue };
        match digest::parse(&digest) {
            Ok(digest) => outputs.push(Output {
                digest: digest.within(space),
                is_directory,
                contents,
            }),
            // Tolerate a malformed digest if the output is inlined, since the client can still use
            // the contents.
            Err(_) if !contents.is_empty() => {}
            Err(error) => return Err(invalid(error.to_string())),
        }
    }
    outputs.retain(|output| !output.digest.is_empty_blob());
    Ok(outputs)
}
