//! A frame in memory, and how it is read from and written to a socket.

use bytes::{Bytes, BytesMut};
use ebb_dataplane_protocol::header::{BadHeader, HEADER_BYTES};
use ebb_dataplane_protocol::{BLOCK_BYTES, Header, Opcode, ReplyStatus, crc32c};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Size of a client connection's read buffer, in bytes. With the buffer, one system call reads a
/// small frame's header, body and payload, or even several frames. Larger payloads are read
/// directly into their own buffer.
pub(crate) const CLIENT_READ_BUFFER_BYTES: usize = 64 << 10;
/// Size of the read buffer of a server's connection, in bytes. Smaller than
/// [`CLIENT_READ_BUFFER_BYTES`], because a server has many connections.
pub(crate) const SERVER_READ_BUFFER_BYTES: usize = 16 << 10;

/// Maximum length in bytes of a request's body from a client that authenticates with a user's
/// token. The limit has room for the largest valid request: a lease renewal that also gives back
/// the leases of 8,192 open files.
const TOKEN_USER_FRAME_BODY_BYTES_MAX: u32 = 192 << 10;
/// Maximum time for transferring one request or reply, on the connection of a client that
/// authenticates with a user's token. After this time the server closes the connection, so that a
/// slow client can't tie up the server's memory (R122).
pub(crate) const TOKEN_USER_FRAME_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of payload bytes that are read at a time when checksums are needed. This many
/// bytes are still in the CPU's cache when they are checksummed.
const READ_AND_CHECKSUM_STEP_BYTES: usize = 128 << 10;

/// One message on a connection. It has a fixed-size header, a *body* with the encoded request or
/// reply, and a *payload* with any file data.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame's header, whose lengths and checksum match `body` and `payload`.
    pub header: Header,
    /// The encoded request or reply, without file data.
    pub body: Bytes,
    /// File data.
    pub payload: Bytes,
    /// CRC-32C of each block of the payload, for replies to reads; otherwise empty. Computed while
    /// the bytes arrive, because a large payload doesn't stay in the CPU's caches.
    pub block_crcs: Vec<u32>,
}

/// Why a frame could not be read. The connection can't be used after any of these.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("connection: {0}")]
    Io(#[from] std::io::Error),
    #[error("bad frame: {0}")]
    Header(#[from] BadHeader),
    #[error("bad frame: body checksum mismatch")]
    Body,
}

impl Frame {
    /// Makes a frame, and fills in the header's lengths and checksum.
    pub fn new(header: Header, body: Bytes, payload: Bytes) -> Self {
        let bytes = u32::try_from(payload.len()).expect("payloads are bounded by a chunk");
        let header = header.with_body(&body).with_payload_len(bytes);
        Self { header, body, payload, block_crcs: Vec::new() }
    }

    /// A reply to `request` with an error text as its body.
    pub fn refusal(request: &Header, status: ReplyStatus, message: &str) -> Self {
        Self::new(request.reply(status), Bytes::copy_from_slice(message.as_bytes()), Bytes::new())
    }

    /// Reads one frame. `Ok(None)`: the peer closed the connection between two frames, or within a
    /// header.
    pub(crate) async fn read(
        from: &mut (impl AsyncRead + Unpin),
        body_bytes_max: u32,
    ) -> Result<Option<Self>, ReadError> {
        let mut head = [0u8; HEADER_BYTES];
        match from.read_exact(&mut head).await {
            Ok(_) => {}
            Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(e) => return Err(e.into()),
        }
        Self::read_body_and_payload(from, Header::decode(&head, body_bytes_max)?).await.map(Some)
    }

    /// Reads a frame from a caller that has authenticated with a user's token. Such a caller must
    /// not be able to tie up the server's memory, so the limits are stricter than in
    /// [`Self::read`]. The frame must have a small body and no payload, and must be complete soon
    /// after its header.
    pub(crate) async fn read_with_token_user_limits(
        from: &mut (impl AsyncRead + Unpin),
    ) -> Result<Option<Self>, ReadError> {
        let mut head = [0u8; HEADER_BYTES];
        if from.read_exact(&mut head).await.is_err() {
            return Ok(None);
        }
        let header = Header::decode(&head, TOKEN_USER_FRAME_BODY_BYTES_MAX)?;
        if header.payload_bytes > 0 {
            return Err(std::io::Error::other("a payload").into());
        }
        let rest = crate::awake::timeout_excluding_stalls(
            TOKEN_USER_FRAME_TRANSFER_TIMEOUT,
            Self::read_body_and_payload(from, header),
        )
        .await;
        rest.map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))?.map(Some)
    }

    async fn read_body_and_payload(
        from: &mut (impl AsyncRead + Unpin),
        header: Header,
    ) -> Result<Self, ReadError> {
        let body = read_exact(from, header.body_bytes as usize, None).await?;
        if crc32c(&body) != header.body_crc {
            return Err(ReadError::Body);
        }
        let mut block_crcs = Vec::new();
        let summed = header.opcode == Opcode::Read && header.is_reply();
        let payload = header.payload_bytes as usize;
        let payload = read_exact(from, payload, summed.then_some(&mut block_crcs)).await?;
        Ok(Self { header, body, payload, block_crcs })
    }

    /// The frame as two segments: header with body, and payload.
    pub(crate) fn into_head_and_payload(self) -> (Bytes, Bytes) {
        let mut small = Vec::with_capacity(HEADER_BYTES + self.body.len());
        small.extend_from_slice(&self.header.encode());
        small.extend_from_slice(&self.body);
        (small.into(), self.payload)
    }
}

/// Reads exactly `len` bytes, without zeroing the buffer first. Stores the checksum of each block
/// in `sums`, if given.
async fn read_exact(
    from: &mut (impl AsyncRead + Unpin),
    len: usize,
    mut sums: Option<&mut Vec<u32>>,
) -> std::io::Result<Bytes> {
    if len == 0 {
        return Ok(Bytes::new());
    }
    let block = BLOCK_BYTES as usize;
    let most = if sums.is_some() { READ_AND_CHECKSUM_STEP_BYTES } else { usize::MAX };
    let mut buf = BytesMut::with_capacity(len);
    while buf.len() < len {
        let want = (len - buf.len()).min(most);
        let n = from.take(want as u64).read_buf(&mut buf).await?;
        if n == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        if let Some(sums) = &mut sums {
            let whole = if buf.len() == len { len } else { buf.len() / block * block };
            sums.extend(buf[(sums.len() * block).min(whole)..whole].chunks(block).map(crc32c));
        }
    }
    Ok(buf.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn the_blocks_of_a_read_are_summed_however_the_bytes_come() {
        let bytes: Vec<u8> =
            (0..300_000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 9) as u8).collect();
        let of =
            |bytes: &[u8]| -> Vec<u32> { bytes.chunks(BLOCK_BYTES as usize).map(crc32c).collect() };
        for (len, at_once) in [
            (1, 1),
            (4095, 7),
            (4096, 4096),
            (4097, 4096),
            (9000, 1000),
            (300_000, 5001),
            (300_000, 1 << 20),
        ] {
            let payload = Bytes::copy_from_slice(&bytes[..len]);
            for (opcode, summed) in [(Opcode::Read, true), (Opcode::Meta, false)] {
                let header = Header::request(opcode, 1).reply(ReplyStatus::Ok);
                let frame = Frame::new(header, Bytes::from_static(b"body"), payload.clone());
                let (mut to, mut from) = tokio::io::duplex(at_once);
                let sent = <[_; 2]>::from(frame.into_head_and_payload()).concat();
                let writing = tokio::spawn(async move { to.write_all(&sent).await });
                let read = Frame::read(&mut from, 100).await.expect("sound").expect("one");
                assert!(read.payload == payload, "{len} bytes, {at_once} at once");
                assert_eq!(read.block_crcs, if summed { of(&payload) } else { Vec::new() });
                writing.await.expect("no panic").expect("written");
            }
        }
    }
}
