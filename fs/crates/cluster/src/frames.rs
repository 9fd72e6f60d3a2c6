//! A minimal protocol for the two most frequent calls between nodes: proposals and Raft's append requests.
//!
//! A proposal is a change that a follower asks the leader to commit. With three nodes, each synced write on a
//! follower needs one proposal and two append requests. With gRPC, HTTP/2 would take a tenth of the processor
//! time of such a write. So these messages travel as *frames*, directly on a TLS connection. A frame is a
//! length (32 bits, big-endian) and that many bytes, encoded with postcard. It has nothing to do with the
//! frames of HTTP/2, of the journal or of a snapshot.
//!
//! The node has only one port. The caller selects a [`FrameProtocol`] in the TLS handshake (ALPN).
//!
//! - Frames have no request ids. Answers come in the order of the requests, one for each. After a refused
//!   append request, the connection ends without the remaining answers.
//! - Neither side accepts a frame of more than `MESSAGE_BYTES_MAX`, so a wrong length cannot exhaust the
//!   memory.
//! - A broken connection or an undecodable answer gives [`WireError::Unknown`], because the other node may
//!   have done the request.
//!
//! `client/append_stream.rs` and `client/batch_connection.rs` are the callers, and `server/frame_callers.rs`
//! answers them.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::codec::LengthDelimitedCodec;

use super::client::peers::MESSAGE_BYTES_MAX;
use super::client::wire::{WireError, decode};

/// What a connection with frames carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameProtocol {
    /// Raft's append requests. Each begins with the id of the node that it is meant for.
    Append,
    /// A follower's proposals to the leader.
    Propose,
}

impl FrameProtocol {
    pub const ALL: [Self; 2] = [Self::Append, Self::Propose];

    /// The name in the TLS handshake (ALPN). Another encoding of the messages needs another name.
    #[must_use]
    pub fn name(self) -> &'static [u8] {
        match self {
            Self::Append => b"bramble-append/1",
            Self::Propose => b"bramble-propose/1",
        }
    }

    /// The protocol with this name in the TLS handshake. `None` for any other name, such as that of HTTP/2.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.name() == name)
    }
}

/// Returns the contents of the frames that arrive.
pub fn receive(connection: impl AsyncRead + Unpin) -> impl Stream<Item = Result<Bytes, WireError>> + Unpin {
    let frames = LengthDelimitedCodec::builder()
        .max_frame_length(MESSAGE_BYTES_MAX)
        .new_read(connection);
    frames.map(|frame| frame.map(Bytes::from).map_err(broken))
}

/// Sends `message` as one frame. If it is too large or cannot be encoded, nothing is sent.
pub async fn send(
    connection: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> Result<(), WireError> {
    let malformed = |error: postcard::SerializerError<_, _>| WireError::Malformed(error.to_string());
    let bytes = postcard::serialized_size(message).map_err(malformed)?;
    let length = match u32::try_from(bytes) {
        Ok(length) if bytes <= MESSAGE_BYTES_MAX => length,
        _ => return Err(WireError::Malformed(format!("a message has {bytes} bytes"))),
    };

    let mut frame = Vec::with_capacity(size_of_val(&length) + bytes);
    frame.extend(length.to_be_bytes());
    let frame = postcard::serialize_with_flavor(message, frame).map_err(malformed)?;

    connection.write_all(&frame).await.map_err(broken)?;
    connection.flush().await.map_err(broken)
}

/// Decodes an answer: a value, or the error of the other node.
pub fn answer<T: DeserializeOwned>(frame: Result<Bytes, WireError>) -> Result<T, WireError> {
    // The other node may have done the request, even if its answer cannot be decoded.
    decode::<Result<T, WireError>>(&frame?).map_err(|error| WireError::Unknown(error.to_string()))?
}

fn broken(error: io::Error) -> WireError {
    WireError::Unknown(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answers_arrive_in_order_through_a_narrow_connection() {
        let (mut near, far) = tokio::io::duplex(3);
        let answers = [Ok("a".repeat(300)), Err(WireError::Removed), Ok(String::new())];
        let sending = async {
            for answer in &answers {
                send(&mut near, answer).await.unwrap();
            }
            drop(near);
        };
        let ((), received) = tokio::join!(sending, receive(far).map(answer::<String>).collect::<Vec<_>>());
        assert_eq!(received, answers);
    }

    #[tokio::test]
    async fn the_encoding_is_that_of_the_protocols_name() {
        let mut sent = Vec::new();
        send(&mut sent, &Ok::<u64, WireError>(300)).await.unwrap();
        assert_eq!(sent, [0, 0, 0, 3, 0, 0xac, 2]);
    }

    #[tokio::test]
    async fn long_cut_and_undecodable_frames_leave_the_outcome_unknown() {
        // The connection stays open, so only the limit can end the wait for this frame.
        let (mut near, far) = tokio::io::duplex(8);
        near.write_u32(MESSAGE_BYTES_MAX as u32 + 1).await.unwrap();
        assert!(!receive(far).next().await.unwrap().unwrap_err().nothing_done());
        for bytes in [&[0, 0, 0, 9, 0][..], &[0, 0, 0, 1, 7]] {
            let frame = receive(bytes).next().await.unwrap();
            assert!(!answer::<u64>(frame).unwrap_err().nothing_done());
        }
        let (mut sent, long) = (Vec::new(), Bytes::from(vec![0; MESSAGE_BYTES_MAX]));
        assert!(send(&mut sent, &long).await.unwrap_err().nothing_done());
        assert!(sent.is_empty());
    }
}
