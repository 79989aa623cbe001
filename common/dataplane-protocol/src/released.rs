//! Compares today's messages with the bytes that earlier releases have written
//! (docs/change/PROTOCOL-VERSIONS.md, V8). No server uses this module.
//!
//! The samples are the valid inputs of a crate's [`Decoder`]s. So a sample must never change, but
//! new ones may be added.
#![expect(clippy::disallowed_methods, reason = "a test's own settings and files")]

use crate::hostile::Decoder;
use crate::{ProtocolVersion, codec};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Decodes bytes as one type, and encodes the value in a version. `None`: either step has failed.
pub type Transcoder = fn(&[u8], ProtocolVersion) -> Option<Vec<u8>>;

/// The [`Transcoder`] of `T`.
pub fn transcode<T: codec::Encode + codec::Decode>(
    bytes: &[u8],
    version: ProtocolVersion,
) -> Option<Vec<u8>> {
    codec::try_encode(&codec::decode::<T>(bytes).ok()?, version).ok()
}

/// Returns the content of the file `name` of each released version, from `tests/released`. With
/// `EBB_FREEZE` set, first writes the result of `make` as the file of this program's own version.
///
/// # Panics
/// A version before this program's own lacks the file.
pub fn released_files(
    name: &str,
    make: impl FnOnce() -> Vec<u8>,
) -> Vec<(ProtocolVersion, Vec<u8>)> {
    let path = |version: u8| {
        PathBuf::from(format!(
            "{}/../../tests/released/{version}/{name}",
            env!("CARGO_MANIFEST_DIR")
        ))
    };
    let newest = ProtocolVersion::NEWEST.0;
    if std::env::var_os("EBB_FREEZE").is_some() {
        std::fs::write(path(newest), make()).expect("written");
    }
    let released = (1..=newest).filter(|version| *version < newest || path(*version).exists());
    let read = |version| std::fs::read(path(version)).expect("the file of a released version");
    released.map(|version| (ProtocolVersion(version), read(version))).collect()
}

/// Checks that each released sample in the file `name` is still written in the same bytes, and read
/// as the same value. A sample that none of the `transcoders` reads has a fixed layout.
pub fn check_samples(name: &str, decoders: &[Decoder], transcoders: &[Transcoder]) {
    let samples = || decoders.iter().flat_map(|d| (d.seeds)().into_iter().map(|s| (d.name, s)));
    let line = |decoder: &str, bytes: &[u8]| format!("{decoder} {}\n", hex::encode(bytes));
    let freeze = || String::from_iter(samples().map(|(d, sample)| line(d, &sample))).into_bytes();
    for (version, file) in released_files(name, freeze) {
        let mut written = BTreeSet::new();
        for (decoder, sample) in samples() {
            written.insert(line(decoder, &sample));
            for transcode in transcoders {
                let Some(bytes) = transcode(&sample, version) else { continue };
                // Decoding the older bytes must lose nothing.
                if transcode(&bytes, version).as_ref() == Some(&bytes) {
                    written.insert(line(decoder, &bytes));
                }
            }
        }
        for released in String::from_utf8_lossy(&file).split_inclusive('\n') {
            assert!(
                written.contains(released),
                "version {version} wrote this, but no longer does: {released}"
            );
        }
    }
}
