//! The codec of all calls. Unlike tonic's, it allocates the buffer of a message once.
#![warn(clippy::all)]

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

#[derive(Default)]
pub(crate) struct ReservingCodec<T, U>(PhantomData<(T, U)>);

impl<T: Message + 'static, U: Message + Default + 'static> Codec for ReservingCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self {
        Self(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::default()
    }
}

impl<T: Message, U> Encoder for ReservingCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Otherwise a chunk would fill the buffer exactly, and its checksum would double the buffer.
        buffer.reserve(message.encoded_len());
        ProstEncoder::default().encode(message, buffer)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tonic::codec::EncodeBody;

    use super::*;
    use crate::GetChunkResponse;

    #[tokio::test]
    async fn a_chunk_takes_a_buffer_of_its_own_size() {
        let data = vec![7; 1 << 20].into();
        let message = GetChunkResponse { data, crc: 1 };
        let expected = message.encode_to_vec();
        let messages = tonic::codegen::tokio_stream::once(Ok(message));
        let body = EncodeBody::new_client(ReservingCodec::<_, ()>::default(), messages, None, None);
        let frame = Box::pin(body).frame().await.unwrap().unwrap();
        // The last owner of the buffer gets all of it.
        let buffer = Vec::from(frame.into_data().unwrap());
        assert!(buffer.ends_with(&expected));
        assert_eq!(buffer.capacity(), buffer.len());
    }
}
