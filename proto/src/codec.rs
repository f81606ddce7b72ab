//! gRPC codec of the generated services and clients.

use std::marker::PhantomData;

use bytes::Buf;
use prost::{Message, Name};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};
use tonic_prost::ProstDecoder;

/// Returns codec buffer settings with a small initial size, since most messages are small. By
/// default each request would allocate two 8 KiB buffers, which are rarely in the CPU's cache.
#[must_use]
pub fn small_buffers() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
}

/// The codec of `tonic_prost` with [`small_buffers`], a [`ReservingEncoder`] and a [`CheckingDecoder`].
pub struct ReservingCodec<T, U>(PhantomData<fn(T) -> U>);

/// An encoder that allocates the memory for a message in one step. A buffer that grows by doubling
/// would copy each byte of a batch of blobs about two more times.
pub struct ReservingEncoder<T>(PhantomData<fn(T)>);

/// A decoder that first [counts the entries](crate::entries) of a message.
pub struct CheckingDecoder<U>(ProstDecoder<U>);

impl<U: Name + Default> Decoder for CheckingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // tonic holds a message in one piece.
        crate::entries::check::<U>(buffer.chunk()).map_err(Status::invalid_argument)?;
        self.0.decode(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

impl<T, U> Default for ReservingCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T> Default for ReservingEncoder<T> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for ReservingCodec<T, U>
where
    T: Message + 'static,
    U: Name + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ReservingEncoder<T>;
    type Decoder = CheckingDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ReservingEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        CheckingDecoder(ProstDecoder::new(small_buffers()))
    }
}

impl<T: Message> Encoder for ReservingEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        let encoded = message.encode(buffer);
        encoded.map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}
