//! The data of a write or a send.

use std::ops::Range;
use std::sync::Arc;

use crate::arena::{Arena, Buf};

/// Bytes that an operation owns until it ends.
#[derive(Debug)]
pub enum IoSegment {
    /// Bytes in a `Vec`, such as an encoded header.
    Bytes(Vec<u8>),
    /// Constant bytes, such as a zero page for a hole.
    Static(&'static [u8]),
    /// A part of a buffer.
    Buf(Buf, Range<usize>),
    /// A part of a buffer that others read, too. For example, a write goes to the device and to a
    /// backup at once.
    Shared(Arc<Buf>, Range<usize>),
}

impl IoSegment {
    /// The bytes; empty if the range lies outside the buffer.
    pub fn bytes(&self) -> &[u8] {
        match self {
            IoSegment::Bytes(v) => v,
            IoSegment::Static(s) => s,
            IoSegment::Buf(b, r) => b.get(r.clone()).unwrap_or_default(),
            IoSegment::Shared(b, r) => b.get(r.clone()).unwrap_or_default(),
        }
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.bytes().len()
    }

    /// Whether the segment has no bytes, or its range is outside its buffer.
    pub fn is_empty(&self) -> bool {
        self.bytes().is_empty()
    }

    /// Returns the index of the io_uring fixed buffer that contains the segment. `None` if the
    /// segment is not in `arena`.
    pub(crate) fn registered_buffer_index(&self, arena: &Arena) -> Option<u16> {
        match self {
            IoSegment::Buf(b, _) => b.registered_buffer_index(arena),
            IoSegment::Shared(b, _) => b.registered_buffer_index(arena),
            IoSegment::Bytes(_) | IoSegment::Static(_) => None,
        }
    }
}

impl From<Vec<u8>> for IoSegment {
    fn from(v: Vec<u8>) -> Self {
        IoSegment::Bytes(v)
    }
}

/// One or more segments; a single one needs no allocation.
#[derive(Debug)]
pub enum IoSegments {
    /// Exactly one segment.
    One(IoSegment),
    /// Any number of segments, in order.
    Many(Vec<IoSegment>),
}

impl IoSegments {
    /// The segments as a slice.
    pub fn as_slice(&self) -> &[IoSegment] {
        match self {
            IoSegments::One(s) => std::slice::from_ref(s),
            IoSegments::Many(v) => v,
        }
    }

    /// The segments as a vector.
    pub fn into_vec(self) -> Vec<IoSegment> {
        match self {
            IoSegments::One(s) => vec![s],
            IoSegments::Many(v) => v,
        }
    }

    /// The owned buffers, in order; heap bytes and shared buffers are dropped.
    pub fn into_bufs(self) -> Vec<Buf> {
        self.into_vec()
            .into_iter()
            .filter_map(|s| match s {
                IoSegment::Buf(b, _) => Some(b),
                _ => None,
            })
            .collect()
    }

    /// Returns the total length of all segments in bytes.
    pub fn total_bytes(&self) -> usize {
        self.as_slice().iter().map(IoSegment::len).sum()
    }
}

impl From<IoSegment> for IoSegments {
    fn from(s: IoSegment) -> Self {
        IoSegments::One(s)
    }
}

impl From<Vec<IoSegment>> for IoSegments {
    fn from(v: Vec<IoSegment>) -> Self {
        IoSegments::Many(v)
    }
}

impl From<Vec<u8>> for IoSegments {
    fn from(v: Vec<u8>) -> Self {
        IoSegments::One(IoSegment::Bytes(v))
    }
}

/// Appends iovecs for the bytes of `segments` to `out`, leaving out the first `skip` bytes. Stops
/// when `out` has `iov_max` iovecs, or the new ones cover `bytes_max` bytes. Returns the number of
/// bytes that the new iovecs cover.
pub(crate) fn gather_iovecs(
    segments: &[IoSegment],
    mut skip: usize,
    iov_max: usize,
    bytes_max: usize,
    out: &mut Vec<libc::iovec>,
) -> usize {
    let mut covered = 0;
    for segment in segments {
        let bytes = segment.bytes();
        if skip >= bytes.len() {
            skip -= bytes.len();
            continue;
        }
        if out.len() >= iov_max || covered >= bytes_max {
            break;
        }
        let piece = &bytes[skip..];
        let piece = &piece[..piece.len().min(bytes_max - covered)];
        skip = 0;
        out.push(libc::iovec { iov_base: piece.as_ptr().cast_mut().cast(), iov_len: piece.len() });
        covered += piece.len();
    }
    covered
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{BufferPool, BufferSizeClass, IO_BLOCK_BYTES};

    /// A message with every kind of segment, and its expected bytes.
    fn message(arena: &Arena) -> (Vec<IoSegment>, Vec<u8>) {
        let mut own = arena.alloc(BufferSizeClass::Block4K, BufferPool::Clients).unwrap();
        let mut shared = Buf::unpooled(IO_BLOCK_BYTES);
        for n in 0..IO_BLOCK_BYTES {
            (own[n], shared[n]) = (n as u8, (n / 256) as u8);
        }
        let shared = Arc::new(shared);
        let want = [b"head", &own[10..20], &shared[250..260], b"tail", &shared[..3]].concat();
        let segments = vec![
            IoSegment::Bytes(b"head".to_vec()),
            IoSegment::Buf(own, 10..20),
            IoSegment::Shared(shared.clone(), 250..260),
            IoSegment::Static(b"tail"),
            IoSegment::Shared(shared, 0..3),
        ];
        (segments, want)
    }

    /// The bytes that the kernel would read at these addresses.
    fn copied(iov: &[libc::iovec]) -> Vec<u8> {
        let mut out = Vec::new();
        for piece in iov {
            // SAFETY: the pieces are those of segments that are alive in the calling test.
            let bytes =
                unsafe { std::slice::from_raw_parts(piece.iov_base.cast::<u8>(), piece.iov_len) };
            out.extend_from_slice(bytes);
        }
        out
    }

    #[test]
    fn a_message_can_be_gathered_from_and_up_to_any_byte() {
        let arena = Arena::with_4k_buffers(IO_BLOCK_BYTES).unwrap();
        let (segments, want) = message(&arena);
        let mut iov = Vec::new();
        let step = if cfg!(miri) { 5 } else { 1 };
        for skip in 0..=want.len() {
            for bytes_max in (0..=want.len()).step_by(step) {
                iov.clear();
                let covered = gather_iovecs(&segments, skip, 16, bytes_max, &mut iov);
                assert_eq!(covered, bytes_max.min(want.len() - skip));
                assert_eq!(copied(&iov), want[skip..skip + covered]);
            }
            iov.clear();
            let covered = gather_iovecs(&segments, skip, 2, usize::MAX, &mut iov);
            assert!(iov.len() <= 2 && copied(&iov) == want[skip..skip + covered]);
        }
    }

    /// The addresses are taken while the message is in its operation. Then the operation moves, and
    /// other holders of its buffers read them.
    #[test]
    fn gathered_addresses_stay_valid_when_the_message_moves() {
        let arena = Arena::with_4k_buffers(IO_BLOCK_BYTES).unwrap();
        let (segments, want) = message(&arena);
        let segments = IoSegments::from(segments);
        let mut iov = Vec::new();
        gather_iovecs(segments.as_slice(), 0, 16, usize::MAX, &mut iov);
        let moved = Box::new((segments, iov));
        let reader = match &moved.0.as_slice()[2] {
            IoSegment::Shared(buf, range) => (buf.clone(), range.clone()),
            other => panic!("{other:?}"),
        };
        drop(arena);
        let other = std::thread::spawn(move || reader.0[reader.1].to_vec());
        assert_eq!(moved.0.total_bytes(), want.len());
        assert_eq!(copied(&moved.1), want);
        assert_eq!(other.join().unwrap(), want[14..24]);
        assert_eq!(moved.0.into_bufs().len(), 1);
    }

    #[test]
    fn a_range_outside_its_buffer_has_no_bytes() {
        let outside =
            IoSegment::Buf(Buf::unpooled(IO_BLOCK_BYTES), IO_BLOCK_BYTES - 1..IO_BLOCK_BYTES + 1);
        assert!(outside.is_empty() && outside.bytes().is_empty());
        let shared = Arc::new(Buf::unpooled(IO_BLOCK_BYTES));
        let backwards = std::ops::Range { start: 9, end: 8 };
        assert_eq!(IoSegment::Shared(shared, backwards).len(), 0);
    }
}
