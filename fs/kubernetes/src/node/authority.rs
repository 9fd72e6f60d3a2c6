//! A relay between the kubelet and the CSI driver's gRPC server, which corrects the HTTP/2 header
//! `:authority`.
//!
//! When the kubelet registers a plugin, it sends the socket's path in that header. That is no valid host, so
//! the crate `h2` resets the stream before any service sees it. The relay reads the kubelet's frames, and
//! replaces the value with `localhost`. HTTP/2 compresses headers with a table that spans all requests of a
//! connection, so the relay must decode and encode every block of headers, and not only the wrong one. All
//! other frames, and all answers, pass unchanged.

use std::io;

use loona_hpack::{Decoder, Encoder};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::UnixStream;

/// The sizes and numbers of HTTP/2, from RFC 9113.
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const FRAME_BYTES_MAX: usize = 16_384;
const HEADERS_KIND: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Starts the relay for one connection of the kubelet. Returns the stream that the server uses in its place.
pub fn corrected(kubelet: UnixStream) -> DuplexStream {
    let (for_server, own) = tokio::io::duplex(FRAME_BYTES_MAX);
    tokio::spawn(async move {
        let (requests, mut to_kubelet) = kubelet.into_split();
        let (mut answers, to_server) = tokio::io::split(own);
        tokio::select! {
            Err(error) = relay(requests, to_server) => {
                if error.kind() == io::ErrorKind::InvalidData {
                    tracing::warn!(%error, "cannot read a request of the kubelet");
                }
            }
            _ = tokio::io::copy(&mut answers, &mut to_kubelet) => {}
        }
    });
    for_server
}

/// Copies the kubelet's frames, and corrects their headers. Ends only with an error, such as the end of the
/// connection.
async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut decoder = Decoder::new();
    let mut encoder = Encoder::new();
    let mut preface = [0; PREFACE_BYTES];

    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;

    loop {
        let mut head = [0; FRAME_HEAD_BYTES];
        from.read_exact(&mut head).await?;
        // A frame begins with three bytes of length, its kind and its flags.
        let [high, middle, low, kind, flags, ..] = head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        // Refuse headers with padding, a priority or a continuation, which this relay cannot parse. The
        // kubelet's gRPC library sends none of these for the few headers of a request.
        if length > FRAME_BYTES_MAX || (kind == HEADERS_KIND && flags & !END_STREAM != END_HEADERS) {
            return Err(invalid(format!("a frame begins with {head:?}")));
        }

        let mut body = vec![0; length];
        from.read_exact(&mut body).await?;
        if kind == HEADERS_KIND {
            let mut headers = decoder
                .decode(&body)
                .map_err(|error| invalid(error.to_string()))?;
            for (_, value) in headers.iter_mut().filter(|(name, _)| name == b":authority") {
                *value = b"localhost".into();
            }
            body = encoder.encode(headers.iter().map(|(name, value)| (&name[..], &value[..])));
            // The new block has another length.
            head[..3].copy_from_slice(&(body.len() as u32).to_be_bytes()[1..]);
        }

        to.write_all(&[&head[..], &body].concat()).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(authority: &[u8]) -> Vec<u8> {
        let (mut encoder, mut bytes) = (Encoder::new(), vec![b'P'; PREFACE_BYTES]);
        for stream in [1, 3] {
            let block = encoder.encode([(&b":authority"[..], authority), (b"te", b"trailers")]);
            bytes.extend([
                0,
                0,
                block.len() as u8,
                HEADERS_KIND,
                END_HEADERS,
                0,
                0,
                0,
                stream,
            ]);
            bytes.extend(block);
            bytes.extend([0, 0, 1, 0, END_STREAM, 0, 0, 0, stream, 42]);
        }
        bytes
    }

    #[tokio::test]
    async fn only_the_authority_changes_and_no_wrong_byte_panics() {
        let (sent, mut received) = (connection(b"/var/lib/kubelet/a.sock"), Vec::new());
        relay(&sent[..], &mut received).await.unwrap_err();
        assert_eq!(received, connection(b"localhost"));
        for (position, byte) in
            (PREFACE_BYTES..sent.len()).flat_map(|position| (0..=u8::MAX).map(move |byte| (position, byte)))
        {
            let mut damaged = sent.clone();
            damaged[position] = byte;
            relay(&damaged[..], Vec::new()).await.unwrap_err();
        }
    }
}
