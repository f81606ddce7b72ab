//! Reads the YAML files in which BuildStream records how an artifact was built.

use weir_core::Digest;
use weir_metadata::refs::metadata::MAX_BYTES;
pub(crate) use weir_metadata::refs::metadata::Values;
pub use weir_metadata::refs::metadata::flatten;

use super::{Error, Source, read_one};

pub(super) async fn read(source: &dyn Source, blob: Digest) -> Result<Values, Error> {
    let bytes = read_one(source, blob, "metadata", MAX_BYTES).await?;
    flatten(&String::from_utf8_lossy(&bytes))
        .map_err(|reason| Error::Unreadable(format!("metadata {blob} cannot be read: {reason}")))
}
