//! Encodes messages and records with `rkyv`, in a given protocol version, and decodes them with
//! validation: bytes from a socket or a disk are never trusted.
//!
//! The layout of a released type never changes (docs/change/PROTOCOL-VERSIONS.md, V2, V3). A later
//! field is marked with [`Since`], and a later variant's fields with [`Needs`]. Such a field has no
//! size in the archive. Its value goes into a *tail* behind the archive:
//!
//! ```text
//! without a tail   archive | u8 version
//! with a tail      archive | tail | u32 bytes of the tail | u8 version + 0x80
//! tail             for each marked field, in the order of the archive's serialisation:
//!                  u8 version that added it | u32 bytes | the value, encoded like a whole message
//! ```
//!
//! Version 2 has an *early form* with the same number (V9). Of the fields of that version, its tail
//! has only those that are marked with [`SinceEarly2`].

use crate::version::{Program, ProtocolVersion, UnsupportedVersion};
use rkyv::api::high::HighValidator;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Error as Rancor, Source, Strategy};
use rkyv::ser::Serializer;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::{AlignedVec, with_arena};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize};

/// Why bytes can't be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid encoding of the expected type.
    #[error("malformed {expected_type_name}: {reason}")]
    Malformed {
        /// The type that was expected.
        expected_type_name: &'static str,
        /// What the validation has found.
        reason: String,
    },
    /// A later release has written the bytes. They must not be treated as damaged or absent.
    #[error("a record or message {0}")]
    Newer(UnsupportedVersion),
}

/// A value has a variant that the version in use doesn't have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this needs protocol version {needed}, but version {in_use} is in use, and this program is \
     {}: finish the upgrade first (`ebb upgrade` shows what is left)",
    Program::own()
)]
pub struct VersionTooLow {
    /// The version that has added the variant.
    pub needed: ProtocolVersion,
    /// The version of the connection or the cluster.
    pub in_use: ProtocolVersion,
}

/// Says which marked fields an encoding has.
#[derive(Clone, Copy, Debug)]
struct Form {
    version: ProtocolVersion,
    /// Whether this is the early form of version 2.
    is_early: bool,
}

impl Form {
    fn has_field(self, added_in: u8, is_in_early_form: bool) -> bool {
        self.version.0 >= added_in && (is_in_early_form || !self.is_early)
    }
}

/// The forms in which bytes of version 2 are a valid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forms {
    /// The value has no field in which the forms differ.
    Both,
    /// The value lacks fields that release 0.2.0 always writes.
    OnlyEarly,
    /// The value has fields that the early form lacks, or is of another version.
    OnlyReleased,
}

/// The highest alignment of any archived type.
const ARCHIVE_ALIGNMENT_BYTES: usize = 16;
/// Extra capacity for names and similar fields, so that most records need no reallocation.
const ENCODE_BUFFER_HEADROOM_BYTES: usize = 96;
/// This bit of the last byte says that there is a tail.
const HAS_TAIL_BIT: u8 = 0x80;

type Encoder<'a> = Strategy<Serializer<Vec<u8>, ArenaHandle<'a>, TailWriter>, Rancor>;
type Decoder<'a> = Strategy<TailReader<'a>, Rancor>;

/// A type that [`encode`] takes: any type that derives rkyv's `Archive` and `Serialize`.
pub trait Encode: for<'a> Serialize<Encoder<'a>> {}
impl<T: for<'a> Serialize<Encoder<'a>>> Encode for T {}

/// A type that [`decode`] returns: any type that derives rkyv's `Archive` and `Deserialize`.
pub trait Decode:
    Sized
    + Archive<
        Archived: for<'a> CheckBytes<HighValidator<'a, Rancor>>
                      + for<'a> Deserialize<Self, Decoder<'a>>,
    >
{
}
impl<T: Archive> Decode for T where
    T::Archived:
        for<'a> CheckBytes<HighValidator<'a, Rancor>> + for<'a> Deserialize<T, Decoder<'a>>
{
}

/// Encodes a value in `version`. Leaves out the fields that later versions have added.
///
/// # Errors
/// The value has a variant that a later version has added.
pub fn try_encode<T: Encode>(
    value: &T,
    version: ProtocolVersion,
) -> Result<Vec<u8>, VersionTooLow> {
    encode_in(value, Form { version, is_early: false })
}

fn encode_in<T: Encode>(value: &T, form: Form) -> Result<Vec<u8>, VersionTooLow> {
    let version = form.version;
    debug_assert!((1..HAS_TAIL_BIT).contains(&version.0), "there is no version {version}");
    let (mut out, tail) = with_arena(|arena| {
        let out = Vec::with_capacity(size_of::<T::Archived>() + ENCODE_BUFFER_HEADROOM_BYTES);
        let tail = TailWriter { form, bytes: Vec::new(), refusal: None };
        let mut serializer = Serializer::new(out, arena.acquire(), tail);
        rkyv::api::serialize_using::<_, Rancor>(value, &mut serializer)
            .expect("serialising to memory cannot fail");
        (serializer.writer, serializer.sharing)
    });
    if let Some(refusal) = tail.refusal {
        return Err(refusal);
    }
    if tail.bytes.is_empty() {
        out.push(version.0);
    } else {
        out.extend_from_slice(&tail.bytes);
        out.extend_from_slice(&(tail.bytes.len() as u32).to_le_bytes());
        out.push(version.0 | HAS_TAIL_BIT);
    }
    Ok(out)
}

/// Like [`try_encode`], for a value that this program has made for `version`.
///
/// # Panics
/// The value has a variant that a later version has added. That is a bug: such a value must not be
/// made before the cluster has its version (V6).
pub fn encode<T: Encode>(value: &T, version: ProtocolVersion) -> Vec<u8> {
    encode_or_panic(value, Form { version, is_early: false })
}

/// Like [`encode`], in the early form of version 2. Only the replay of a stored log needs this.
pub fn encode_early<T: Encode>(value: &T) -> Vec<u8> {
    encode_or_panic(value, Form { version: ProtocolVersion::WITH_EARLY_FORM, is_early: true })
}

fn encode_or_panic<T: Encode>(value: &T, form: Form) -> Vec<u8> {
    encode_in(value, form).unwrap_or_else(|e| panic!("{}: {e}", std::any::type_name::<T>()))
}

/// Returns the length of a value's encoding in this program's own version, which is the longest.
/// The state machine must not decide by it, because it differs between releases (V6).
pub fn encoded_bytes<T: Encode>(value: &T) -> usize {
    encode(value, ProtocolVersion::NEWEST).len()
}

/// Validates and decodes a value of any version up to this program's own. Fields that the value's
/// version lacks get their defaults. `bytes` may be unaligned.
///
/// # Errors
/// The bytes are malformed, or have a newer version.
pub fn decode<T: Decode>(bytes: &[u8]) -> Result<T, DecodeError> {
    match version_of(bytes) {
        newer if newer > ProtocolVersion::NEWEST => {
            Err(DecodeError::Newer(UnsupportedVersion(newer)))
        }
        _ => decode_known_fields(bytes),
    }
}

/// Like [`decode`], but skips the fields of later versions instead of refusing them. Only for a
/// reader that neither enforces nor stores the value, and passes the original bytes on.
pub fn decode_known_fields<T: Decode>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_as_program(bytes, ProtocolVersion::NEWEST).map_err(|e| DecodeError::Malformed {
        expected_type_name: std::any::type_name::<T>().rsplit("::").next().unwrap_or("value"),
        reason: e.to_string(),
    })
}

/// Returns the version in which `bytes` were encoded, or 0 if they are empty.
pub fn version_of(bytes: &[u8]) -> ProtocolVersion {
    ProtocolVersion(bytes.last().map_or(0, |last| last & !HAS_TAIL_BIT))
}

/// Returns the forms of `bytes`, which [`decode`] must have accepted as a `T`.
pub fn forms_of<T: Decode>(bytes: &[u8]) -> Forms {
    let is_valid = |is_early| decode_in::<T>(bytes, ProtocolVersion::NEWEST, is_early).is_ok();
    if version_of(bytes) != ProtocolVersion::WITH_EARLY_FORM || !is_valid(true) {
        return Forms::OnlyReleased;
    }
    if is_valid(false) { Forms::Both } else { Forms::OnlyEarly }
}

fn malformed(why: &'static str) -> Rancor {
    Rancor::new(std::io::Error::other(why))
}

/// Decodes as a program does whose own version is `newest_known`.
fn decode_as_program<T: Decode>(bytes: &[u8], newest_known: ProtocolVersion) -> Result<T, Rancor> {
    // A tail must have exactly the fields of its form. So if both forms fit, they give one value.
    decode_in(bytes, newest_known, false).or_else(|error| match version_of(bytes) {
        ProtocolVersion::WITH_EARLY_FORM => decode_in(bytes, newest_known, true).map_err(|_| error),
        _ => Err(error),
    })
}

fn decode_in<T: Decode>(
    bytes: &[u8],
    newest_known: ProtocolVersion,
    is_early: bool,
) -> Result<T, Rancor> {
    let (archive, tail) = split_archive_and_tail(bytes).ok_or_else(|| malformed("a bad end"))?;
    // rkyv needs an aligned archive, but bytes from sockets and disks may be unaligned.
    let mut aligned = AlignedVec::<ARCHIVE_ALIGNMENT_BYTES>::new();
    let archive = if archive.as_ptr().addr().is_multiple_of(ARCHIVE_ALIGNMENT_BYTES) {
        archive
    } else {
        aligned.extend_from_slice(archive);
        &aligned
    };
    let form = Form { version: version_of(bytes), is_early };
    let mut reader = TailReader { form, newest_known, rest: tail };
    let archived = rkyv::access::<T::Archived, Rancor>(archive)?;
    let value = rkyv::api::deserialize_using(archived, &mut reader)?;
    match reader.next_known_field()? {
        None => Ok(value),
        Some(_) => Err(malformed("the tail has more fields than the value")),
    }
}

fn split_archive_and_tail(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (last, rest) =
        bytes.split_last().filter(|_| version_of(bytes) >= ProtocolVersion::FIRST)?;
    if last & HAS_TAIL_BIT == 0 {
        return Some((rest, &[]));
    }
    let (rest, tail_bytes) = rest.split_last_chunk()?;
    rest.split_at_checked(rest.len().checked_sub(u32::from_le_bytes(*tail_bytes) as usize)?)
}

/// Collects the marked fields while a value is encoded.
#[doc(hidden)]
#[derive(Debug)]
pub struct TailWriter {
    form: Form,
    bytes: Vec<u8>,
    refusal: Option<VersionTooLow>,
}

impl TailWriter {
    fn append<F: Encode>(&mut self, added_in: u8, field: &F) {
        match encode_in(field, self.form) {
            Ok(encoded) => {
                self.bytes.push(added_in);
                self.bytes.extend_from_slice(&(encoded.len() as u32).to_le_bytes());
                self.bytes.extend_from_slice(&encoded);
            }
            Err(refusal) => self.refusal = Some(refusal),
        }
    }
}

/// Supplies the marked fields while a value is decoded.
#[doc(hidden)]
#[derive(Debug)]
pub struct TailReader<'a> {
    form: Form,
    newest_known: ProtocolVersion,
    rest: &'a [u8],
}

impl<'a> TailReader<'a> {
    /// Returns the next field that this program knows: the version that added it, and its bytes.
    fn next_known_field(&mut self) -> Result<Option<(u8, &'a [u8])>, Rancor> {
        while let Some((&added_in, rest)) = self.rest.split_first() {
            let field = rest.split_first_chunk().and_then(|(length, rest)| {
                rest.split_at_checked(u32::from_le_bytes(*length) as usize)
            });
            let (field, rest) = field.ok_or_else(|| malformed("the tail is cut off"))?;
            if added_in > self.form.version.0 || version_of(field) != self.form.version {
                return Err(malformed("a field has another version than its value"));
            }
            self.rest = rest;
            if added_in <= self.newest_known.0 {
                return Ok(Some((added_in, field)));
            }
        }
        Ok(None)
    }

    fn take<F: Decode>(&mut self, added_in: u8) -> Result<F, Rancor> {
        match self.next_known_field()? {
            Some((found, field)) if found == added_in => {
                decode_in(field, self.newest_known, self.form.is_early)
            }
            _ => Err(malformed("the tail lacks a field")),
        }
    }
}

/// Marks a field that protocol version `VERSION` has added: `#[rkyv(with = Since<3>)]`. An earlier
/// version leaves the field out, and it is decoded as its default. So the default must mean "as
/// before that version".
#[derive(Debug)]
pub struct Since<const VERSION: u8, const IS_EARLY: bool = false>;

/// Like `Since<2>`, for a stored field that the early form of version 2 has, too.
pub type SinceEarly2 = Since<2, true>;

/// Marks each field of a variant that protocol version `VERSION` has added:
/// `#[rkyv(with = Needs<3>)]`. The variant must be the last one, and needs at least one field, such
/// as `()`. Encoding it in an earlier version fails with [`VersionTooLow`].
#[derive(Debug)]
pub struct Needs<const VERSION: u8>;

impl<F, const VERSION: u8, const IS_EARLY: bool> ArchiveWith<F> for Since<VERSION, IS_EARLY> {
    type Archived = ();
    type Resolver = ();
    fn resolve_with(_: &F, (): (), _: Place<()>) {}
}

impl<F, const VERSION: u8> ArchiveWith<F> for Needs<VERSION> {
    type Archived = ();
    type Resolver = ();
    fn resolve_with(_: &F, (): (), _: Place<()>) {}
}

impl<F: Encode, const VERSION: u8, const IS_EARLY: bool> SerializeWith<F, Encoder<'_>>
    for Since<VERSION, IS_EARLY>
{
    fn serialize_with(field: &F, encoder: &mut Encoder<'_>) -> Result<(), Rancor> {
        if encoder.sharing.form.has_field(VERSION, IS_EARLY) {
            encoder.sharing.append(VERSION, field);
        }
        Ok(())
    }
}

impl<F: Encode, const VERSION: u8> SerializeWith<F, Encoder<'_>> for Needs<VERSION> {
    fn serialize_with(field: &F, encoder: &mut Encoder<'_>) -> Result<(), Rancor> {
        let (tail, needed) = (&mut encoder.sharing, ProtocolVersion(VERSION));
        match tail.form.version >= needed {
            true => tail.append(VERSION, field),
            false => tail.refusal = Some(VersionTooLow { needed, in_use: tail.form.version }),
        }
        Ok(())
    }
}

impl<F: Decode + Default, const VERSION: u8, const IS_EARLY: bool>
    DeserializeWith<(), F, Decoder<'_>> for Since<VERSION, IS_EARLY>
{
    fn deserialize_with((): &(), decoder: &mut Decoder<'_>) -> Result<F, Rancor> {
        match decoder.form.has_field(VERSION, IS_EARLY) {
            true => decoder.take(VERSION),
            false => Ok(F::default()),
        }
    }
}

impl<F: Decode, const VERSION: u8> DeserializeWith<(), F, Decoder<'_>> for Needs<VERSION> {
    fn deserialize_with((): &(), decoder: &mut Decoder<'_>) -> Result<F, Rancor> {
        decoder.take(VERSION)
    }
}

#[cfg(test)]
#[path = "codec_tests.rs"]
mod tests;
