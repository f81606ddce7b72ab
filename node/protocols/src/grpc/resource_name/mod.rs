//! Parser of ByteStream resource names.
//!
//! ```text
//! read    [{instance}/]blobs/[{function}/]{hash}/{size}
//! upload  [{instance}/]uploads/{uuid}/blobs/[{function}/]{hash}/{size}[/{anything}]
//! either  {hash}/{size}                                       (BuildStream 1.1)
//! ```
//!
//! `compressed-blobs/zstd` may replace `blobs`; the digest is still that of the uncompressed bytes.
//! One leading slash is ignored, because some clients put it after an empty instance name.
//!
//! The first reserved word ends the instance name, which must not contain one. The tempting
//! alternative, counting segments from the right, breaks on the free text that may follow the size
//! of an upload.

use weir_core::{
    Digest, DigestFunction,
    types::instance_name::{InstanceError, InstanceScope, RESERVED, is_unprintable},
};
use weir_reapi::digest;

/// Maximum length of a resource name, enough for an instance, a digest and some free text.
pub(crate) const MAX_NAME_BYTES: usize = 2_048;

/// A parsed resource name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResourceName {
    pub scope: InstanceScope,
    pub digest: Digest,
    /// Digest function given in the name, or `None` if the instance's default applies.
    pub function: Option<DigestFunction>,
    /// `true` if the bytes of the blob are sent compressed by zstd.
    pub is_compressed: bool,
}

/// Error for an invalid resource name. The message never includes the name itself.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NameError {
    #[error("resource name is empty")]
    Empty,
    #[error("resource name is longer than {MAX_NAME_BYTES} bytes")]
    TooLong,
    #[error("resource name has a control character")]
    Unprintable,
    #[error("resource name: {0}")]
    Instance(InstanceError),
    #[error("resource name is not of the form {0}")]
    Form(&'static str),
    #[error("resource name: digest function {0} is not supported; use SHA-256 or BLAKE3")]
    Function(&'static str),
    #[error("resource name: compressor is unknown")]
    Compressor,
    #[error("resource name: compressor {0} is not supported; use zstd")]
    Compressed(&'static str),
    #[error("resource name: digest is malformed: {0}")]
    Digest(String),
}

const READ_FORM: &str = "[{instance}/]blobs/{hash}/{size}";
const UPLOAD_FORM: &str = "[{instance}/]uploads/{uuid}/blobs/{hash}/{size}";

/// Digest functions that a client may put into a resource name and that are not
/// supported.
const UNSUPPORTED_FUNCTIONS: [&str; 8] = [
    "sha1",
    "md5",
    "vso",
    "sha384",
    "sha512",
    "murmur3",
    "sha256tree",
    "gitsha1",
];

/// Compressors that a client may put into a resource name and that are not supported.
const UNSUPPORTED_COMPRESSORS: [&str; 3] = ["deflate", "brotli", "identity"];

/// Parses the name of a blob to read.
pub fn read(name: &str) -> Result<ResourceName, NameError> {
    let (scope, keyword, rest) = split(name, READ_FORM)?;
    let mut rest = Segments(rest);
    match keyword {
        Keyword::None | Keyword::Blobs => {}
        Keyword::Compressed => check_compressor(&mut rest)?,
        Keyword::Uploads => return Err(NameError::Form(READ_FORM)),
    }
    let (function, digest) = digest(&mut rest, READ_FORM)?;
    if rest.0.is_some() {
        return Err(NameError::Form(READ_FORM));
    }
    Ok(ResourceName {
        scope,
        digest,
        function,
        is_compressed: matches!(keyword, Keyword::Compressed),
    })
}

/// Parses the name of an upload.
pub fn upload(name: &str) -> Result<ResourceName, NameError> {
    let (scope, keyword, rest) = split(name, UPLOAD_FORM)?;
    let mut rest = Segments(rest);
    match keyword {
        Keyword::None => {
            let (function, digest) = digest(&mut rest, UPLOAD_FORM)?;
            if rest.0.is_some() {
                return Err(NameError::Form(UPLOAD_FORM));
            }
            return Ok(ResourceName {
                scope,
                digest,
                function,
                is_compressed: false,
            });
        }
        Keyword::Uploads => {}
        Keyword::Blobs | Keyword::Compressed => return Err(NameError::Form(UPLOAD_FORM)),
    }
    // Any text may stand for the UUID: clients have sent other forms.
    if rest.next().is_none_or(str::is_empty) {
        return Err(NameError::Form(UPLOAD_FORM));
    }
    let is_compressed = match rest.next() {
        Some("blobs") => false,
        Some("compressed-blobs") => true,
        _ => return Err(NameError::Form(UPLOAD_FORM)),
    };
    if is_compressed {
        check_compressor(&mut rest)?;
    }
    let (function, digest) = digest(&mut rest, UPLOAD_FORM)?;
    Ok(ResourceName {
        scope,
        digest,
        function,
        is_compressed,
    })
}

/// The reserved word that ends the instance name.
enum Keyword {
    /// No reserved word: the name has the form `{hash}/{size}`.
    None,
    Blobs,
    Compressed,
    Uploads,
}

/// Splits a name into instance, keyword and the rest.
fn split<'a>(
    name: &'a str,
    form: &'static str,
) -> Result<(InstanceScope, Keyword, Option<&'a str>), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty);
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(NameError::TooLong);
    }
    if name.chars().any(is_unprintable) {
        return Err(NameError::Unprintable);
    }
    let name = name.strip_prefix('/').unwrap_or(name);
    let mut start = 0;
    for segment in name.split('/') {
        let end = start + segment.len();
        if RESERVED.contains(&segment) {
            let keyword = match segment {
                "blobs" => Keyword::Blobs,
                "compressed-blobs" => Keyword::Compressed,
                "uploads" => Keyword::Uploads,
                _ => return Err(NameError::Form(form)),
            };
            let instance = &name[..start.saturating_sub(1)];
            if start == 1 {
                // "//blobs/…": one leading slash is ignored, this is the second.
                return Err(NameError::Instance(InstanceError::EmptySegment));
            }
            let scope = InstanceScope::new(instance).map_err(NameError::Instance)?;
            return Ok((scope, keyword, name.get(end + 1..)));
        }
        start = end + 1;
    }
    Ok((InstanceScope::default(), Keyword::None, Some(name)))
}

/// Parses `[{function}/]{hash}/{size}`.
fn digest(
    rest: &mut Segments<'_>,
    form: &'static str,
) -> Result<(Option<DigestFunction>, Digest), NameError> {
    let mut hash = rest.next().ok_or(NameError::Form(form))?;
    if let Some(function) = UNSUPPORTED_FUNCTIONS
        .iter()
        .find(|function| **function == hash)
    {
        return Err(NameError::Function(function));
    }
    // The specification forbids naming SHA-256 explicitly, but the meaning is clear.
    let mut known = DigestFunction::ALL.into_iter();
    let function = known.find(|function| function.name() == hash);
    if function.is_some() {
        hash = rest.next().ok_or(NameError::Form(form))?;
    }
    let size = rest.next().ok_or(NameError::Form(form))?;
    let canonical = size == "0" || !size.starts_with('0');
    if !canonical || size.is_empty() || !size.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(NameError::Digest("size is not a decimal number".into()));
    }
    let size = size
        .parse()
        .map_err(|_| NameError::Digest("size is too large for a 64-bit integer".into()))?;
    let digest = Digest::parse(hash, size).map_err(|error| NameError::Digest(error.to_string()))?;
    let digest = digest::check_empty(digest);
    let digest = digest.map_err(|error| NameError::Digest(error.to_string()))?;
    Ok((function, digest))
}

fn check_compressor(rest: &mut Segments<'_>) -> Result<(), NameError> {
    let compressor = rest.next();
    if compressor == Some("zstd") {
        return Ok(());
    }
    match UNSUPPORTED_COMPRESSORS
        .iter()
        .find(|name| compressor == Some(**name))
    {
        Some(name) => Err(NameError::Compressed(name)),
        None => Err(NameError::Compressor),
    }
}

/// Iterator over the remaining segments; `None` at the end.
struct Segments<'a>(Option<&'a str>);

impl<'a> Iterator for Segments<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let rest = self.0?;
        match rest.split_once('/') {
            Some((segment, rest)) => {
                self.0 = Some(rest);
                Some(segment)
            }
            None => {
                self.0 = None;
                Some(rest)
            }
        }
    }
}

#[cfg(test)]
mod tests;
