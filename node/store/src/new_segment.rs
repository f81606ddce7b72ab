//! A segment into which stored blobs are copied. It is a temporary file until it is complete.

use weir_core::{Digest, Error};

use crate::{
    files::FileNames,
    layout::{Extent, Location, contents::Contents, record::NewRecord, segment::SEGMENT_HEADER},
    output::Output,
    volume::Volume,
};

/// A segment that is being written, and has no number yet.
pub(crate) struct NewSegment<'a> {
    pub(crate) output: Output<'a>,
    contents: Contents,
    /// The blobs copied into this segment, each with its old location and its new extent.
    pub(crate) moves: Vec<(Digest, Location, Extent)>,
}

impl<'a> NewSegment<'a> {
    pub(crate) fn create(volume: &'a Volume, names: &FileNames) -> Result<Self, Error> {
        let mut output = Output::create(volume, names)?;
        output.append(&[0; SEGMENT_HEADER as usize])?;
        Ok(Self {
            output,
            contents: Contents::default(),
            moves: Vec::new(),
        })
    }

    /// Returns the size that the segment would have if it were sealed now.
    pub(crate) fn len(&self) -> u64 {
        self.output.len() + self.contents.len_with(0)
    }

    /// Appends `bytes`, the encoded `record` of the blob that is currently stored at `from`.
    pub(crate) fn append(
        &mut self,
        record: &NewRecord,
        bytes: &[u8],
        from: Location,
    ) -> Result<(), Error> {
        let to = record.extent(Location::at(0, self.output.len()));
        self.contents.add(&record.digest, to.location.offset);
        self.moves.push((record.digest, from, to));
        self.output.append(bytes)
    }

    /// Appends the table of contents.
    pub(crate) fn seal(&mut self) -> Result<(), Error> {
        self.output.append(&self.contents.finish())?;
        self.output.flush()
    }
}
