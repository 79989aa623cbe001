//! Computes S3's checksums (`x-amz-checksum-*`): of one request body, and of an object that is made
//! of parts. No I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use crc_fast::CrcAlgorithm;
use hyper::HeaderMap;
use s3s::crypto::{Checksum as _, Sha1, Sha256};
use s3s::dto::ChecksumType;
use s3s::{S3Result, s3_error};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChecksumAlgorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl ChecksumAlgorithm {
    pub(crate) const ALL: [Self; 5] =
        [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    pub(crate) fn header_name(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64Nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.header_name().trim_start_matches("x-amz-checksum-")
    }

    pub(crate) fn from_name(name: &str) -> S3Result<Self> {
        let found = Self::ALL.into_iter().find(|one| one.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| {
            s3_error!(InvalidRequest, "checksums are CRC32, CRC32C, CRC64NVME, SHA1 or SHA256")
        })
    }

    /// The algorithm of the checksum that a request has in a header, or announces as a trailer.
    pub(crate) fn from_request_headers(headers: &HeaderMap) -> S3Result<Option<Self>> {
        let trailers = headers.get_all("x-amz-trailer").iter();
        let trailers = trailers.map(|name| name.to_str().unwrap_or("x-amz-checksum-?"));
        let mut found = None;
        for name in headers.keys().map(|name| name.as_str()).chain(trailers) {
            let name = name.to_ascii_lowercase();
            let Some(name) = name.strip_prefix("x-amz-checksum-") else { continue };
            if matches!(name, "algorithm" | "mode" | "type") {
                continue;
            }
            let algorithm = Self::from_name(name)?;
            if found.replace(algorithm).is_some_and(|other| other != algorithm) {
                return Err(s3_error!(InvalidRequest, "a request may have one checksum"));
            }
        }
        Ok(found)
    }

    /// Returns the CRC variant and its width in bytes, or `None` if this algorithm is a SHA. The
    /// difference matters for multipart uploads: the parts' CRCs can be combined into the CRC of
    /// the whole object, but SHA hashes can't.
    pub(crate) fn crc_and_width_bytes(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            Self::Sha1 | Self::Sha256 => None,
        }
    }
}

pub(crate) struct ChecksumHasher(ChecksumAlgorithm, HashState);

enum HashState {
    Crc(Box<crc_fast::Digest>, usize),
    Sha1(Box<Sha1>),
    Sha256(Box<Sha256>),
}

impl ChecksumHasher {
    pub(crate) fn new(algorithm: ChecksumAlgorithm) -> Self {
        let state = match algorithm.crc_and_width_bytes() {
            Some((crc, bytes)) => HashState::Crc(Box::new(crc_fast::Digest::new(crc)), bytes),
            None if algorithm == ChecksumAlgorithm::Sha1 => HashState::Sha1(Box::default()),
            None => HashState::Sha256(Box::default()),
        };
        Self(algorithm, state)
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match &mut self.1 {
            HashState::Crc(crc, _) => crc.update(bytes),
            HashState::Sha1(sha) => sha.update(bytes),
            HashState::Sha256(sha) => sha.update(bytes),
        }
    }

    pub(crate) fn finish(self) -> ObjectChecksum {
        let bytes = match self.1 {
            HashState::Crc(crc, bytes) => crc.finalize().to_be_bytes()[8 - bytes..].to_vec(),
            HashState::Sha1(sha) => sha.finalize().to_vec(),
            HashState::Sha256(sha) => sha.finalize().to_vec(),
        };
        ObjectChecksum { algorithm: self.0, base64_value: BASE64.encode(bytes) }
    }
}

/// A checksum in base64. A composite checksum (of the parts' checksums) ends in `-` and the number
/// of parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectChecksum {
    pub(crate) algorithm: ChecksumAlgorithm,
    pub(crate) base64_value: String,
}

impl ObjectChecksum {
    /// The checksum of an object, from the checksums and sizes of its parts. With `is_full_object`
    /// and a CRC, the result is the checksum of all bytes. Otherwise it is a composite checksum.
    pub(crate) fn from_parts(
        algorithm: ChecksumAlgorithm,
        is_full_object: bool,
        parts: &[(&ObjectChecksum, u64)],
    ) -> Self {
        let parts = parts.iter().map(|(sum, size)| (BASE64.decode(&sum.base64_value), *size));
        let parts: Vec<_> = parts.map(|(bytes, size)| (bytes.unwrap_or_default(), size)).collect();
        if let Some((crc, bytes)) = algorithm.crc_and_width_bytes().filter(|_| is_full_object) {
            let whole = parts.iter().fold(0, |whole, (part, size)| {
                let part = part.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
                crc_fast::checksum_combine(crc, whole, part, *size)
            });
            return Self {
                algorithm,
                base64_value: BASE64.encode(&whole.to_be_bytes()[8 - bytes..]),
            };
        }
        let mut hasher = ChecksumHasher::new(algorithm);
        parts.iter().for_each(|(bytes, _)| hasher.update(bytes));
        Self {
            algorithm,
            base64_value: format!("{}-{}", hasher.finish().base64_value, parts.len()),
        }
    }

    /// S3's name for the checksum's type.
    pub(crate) fn checksum_type_name(&self) -> &'static str {
        if self.base64_value.contains('-') { "COMPOSITE" } else { "FULL_OBJECT" }
    }

    pub(crate) fn checksum_type(&self) -> ChecksumType {
        ChecksumType::from_static(self.checksum_type_name())
    }

    /// Returns the checksum as `ALGORITHM.BASE64`, the form in which it is stored with an object's
    /// headers.
    pub(crate) fn to_stored_text(&self) -> String {
        format!("{}.{}", self.algorithm.name(), self.base64_value)
    }

    pub(crate) fn from_stored_text(record: &str) -> Option<Self> {
        let (name, text) = record.split_once('.')?;
        Some(Self {
            algorithm: ChecksumAlgorithm::from_name(name).ok()?,
            base64_value: text.to_owned(),
        })
    }
}

/// Borrows the field `checksum_crc32`, `checksum_sha1`, … that matches an algorithm. It is a macro
/// because many unrelated types of the S3 library s3s have these fields.
macro_rules! field {
    ($of:expr, $algorithm:expr) => {
        match $algorithm {
            $crate::sums::ChecksumAlgorithm::Crc32 => &mut $of.checksum_crc32,
            $crate::sums::ChecksumAlgorithm::Crc32c => &mut $of.checksum_crc32c,
            $crate::sums::ChecksumAlgorithm::Crc64Nvme => &mut $of.checksum_crc64nvme,
            $crate::sums::ChecksumAlgorithm::Sha1 => &mut $of.checksum_sha1,
            $crate::sums::ChecksumAlgorithm::Sha256 => &mut $of.checksum_sha256,
        }
    };
}

/// Adds a checksum to an S3 reply, and returns the reply. `$value` is a reply struct of the S3
/// library s3s, which has one `checksum_*` field for each algorithm. `$sum` is the optional
/// checksum, and its algorithm selects the field.
macro_rules! with_checksum {
    ($value:expr, $sum:expr) => {{
        let mut value = $value;
        if let Some(sum) = $sum {
            *$crate::sums::field!(value, sum.algorithm) = Some(sum.base64_value.clone());
        }
        value
    }};
}

pub(crate) use {field, with_checksum};

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(algorithm: ChecksumAlgorithm, bytes: &[u8]) -> ObjectChecksum {
        let mut hasher = ChecksumHasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    #[test]
    fn the_crcs_of_parts_give_that_of_their_bytes() {
        // The check values of the catalogue of CRCs.
        let crcs = ["cbf43926", "e3069283", "ae8b14860a799888"];
        for (algorithm, check) in ChecksumAlgorithm::ALL.into_iter().zip(crcs) {
            let whole = sum(algorithm, b"123456789");
            assert_eq!(hex::encode(BASE64.decode(&whole.base64_value).expect("base64")), check);
            let [a, b, none] = [&b"12"[..], b"3456789", b""].map(|part| sum(algorithm, part));
            assert_eq!(
                ObjectChecksum::from_parts(algorithm, true, &[(&a, 2), (&b, 7), (&none, 0)]),
                whole
            );
        }
    }
}
