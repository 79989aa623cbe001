//! `rkyv` encoding, and decoding with validation: bytes from a socket or a disk are never trusted.

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator, to_bytes_in};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error as Rancor;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

/// Bytes that are not a valid archive of the expected type.
#[derive(Debug, thiserror::Error)]
#[error("malformed {expected_type_name}: {reason}")]
pub struct DecodeError {
    /// The type that was expected.
    pub expected_type_name: &'static str,
    /// The error message from rkyv's validation of the bytes.
    pub reason: String,
}

/// The highest alignment of any archived type.
const ARCHIVE_ALIGNMENT_BYTES: usize = 16;
/// Extra capacity for names and similar fields, so that most records need no reallocation.
const ENCODE_BUFFER_HEADROOM_BYTES: usize = 96;

/// Serialises a value. This fails only if memory runs out.
pub fn encode<T>(value: &T) -> Vec<u8>
where
    T: for<'a> Serialize<HighSerializer<Vec<u8>, ArenaHandle<'a>, Rancor>>,
{
    let out = Vec::with_capacity(size_of::<T::Archived>() + ENCODE_BUFFER_HEADROOM_BYTES);
    to_bytes_in::<_, Rancor>(value, out).expect("serialising to memory cannot fail")
}

/// Validates and deserialises a value; `bytes` may be unaligned.
pub fn decode<T>(bytes: &[u8]) -> Result<T, DecodeError>
where
    T: Archive,
    T::Archived:
        for<'a> CheckBytes<HighValidator<'a, Rancor>> + Deserialize<T, HighDeserializer<Rancor>>,
{
    // rkyv needs an aligned archive, but bytes from sockets and disks may be unaligned.
    let decoded = if bytes.as_ptr().addr().is_multiple_of(ARCHIVE_ALIGNMENT_BYTES) {
        rkyv::from_bytes::<T, Rancor>(bytes)
    } else {
        let mut aligned = AlignedVec::<ARCHIVE_ALIGNMENT_BYTES>::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        rkyv::from_bytes::<T, Rancor>(&aligned)
    };
    decoded.map_err(|e| DecodeError {
        expected_type_name: std::any::type_name::<T>().rsplit("::").next().unwrap_or("value"),
        reason: e.to_string(),
    })
}
