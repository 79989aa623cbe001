//! The types that all planes share: ids, the 64-byte frame header, signed access grants, the
//! cluster map and the requests to data nodes. No I/O, no clock, no randomness.
//!
//! A write uses the modules in this order:
//!
//! 1. The client connects with a handshake ([`auth`]). It proves that it has the cluster key, or a
//!    session secret that it got for its [`token`].
//! 2. It finds the chunk's placement group ([`ids`]) and the group's primary ([`map`]).
//! 3. It presents a signed [`grant`], the metadata plane's permission to write the file.
//! 4. It sends a [`header`], a body from [`data`] with a [`checksum`] for each block, and the
//!    bytes.
//! 5. The primary forwards the write to the backups ([`replica`]), and replies with a [`status`].
//! 6. Later the metadata leader flushes the file to S3 with the requests in [`control`].
//!
//! Every message on a socket is one *frame* (see [`header`]): a fixed 64-byte header, a small
//! `body`, and for bulk data a `payload`, which is received directly into an aligned buffer.
//! Frequent requests have fixed little-endian bodies ([`data`]). All others use `rkyv` and are
//! validated on arrival ([`codec`]). Every port starts with the same handshake ([`auth`], I12),
//! which also agrees on a protocol [`version`]. A caller names the [`reply`] that it expects.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod auth;
pub mod bucket_key;
pub mod changes;
pub mod checksum;
pub mod codec;
pub mod control;
pub mod data;
pub mod disk;
pub mod grant;
pub mod hash;
pub mod header;
#[cfg(feature = "testing")]
pub mod hostile;
pub mod ids;
pub mod io;
pub mod map;
#[cfg(feature = "testing")]
pub mod not_run;
pub mod read_many;
#[cfg(feature = "testing")]
pub mod released;
pub mod replica;
pub mod reply;
#[cfg(feature = "testing")]
pub mod seeds;
pub mod share;
pub mod stats;
pub mod status;
pub mod token;
pub mod version;

pub use changes::ProtocolChange;
pub use checksum::{crc32c, crc32c_append};
pub use grant::{
    AccessGrantMode, BackingObject, ByteRange, FileAccessGrant, FileLayout, GrantVersion,
    InlineData, PendingTruncate, SignedGrant,
};
pub use header::{Header, Opcode};
pub use ids::*;
pub use map::{ClusterMap, ClusterMapUpdate, CoreRef, NodeInfo, NodeState, PgEntry, StorageMedium};
pub use reply::WrongReply;
pub use status::ReplyStatus;
pub use version::{Program, ProtocolVersion, VersionRange};
