//! The superblock: one 4 KiB block, stored in four copies. It says which checkpoint is the current
//! one, and where the replay of the journal starts.
//!
//! Recovery trusts only a superblock that has at least two identical valid copies. Among those, it
//! takes the superblock with the highest checkpoint number. The copies are written one after
//! another, each durable before the next. So a crash leaves at least two old or two new copies.

use crate::codec::{LittleEndianReader, PutLittleEndian};
use crate::device::AlignedBuf;
use crate::error::OpenError;
use crate::geometry::{FORMAT_VERSION, Geometry, StoreIdentity};
use crate::types::BLOCK_SIZE;
use ebb_dataplane_protocol::{ClusterId, CoreId, NodeId, PgCount, crc32c};

const MAGIC: u64 = u64::from_le_bytes(*b"EBBSUPER");
const BODY_BYTES: usize = 136;
/// The byte offset of the checksum in a superblock: the block's last four bytes. This offset is the
/// same in every version of the device format.
const CRC_OFFSET: usize = BLOCK_SIZE - 4;
/// The feature bit that allows `Park` records and parked extents. It is the only known bit.
pub(crate) const FEATURE_PARKING: u64 = 1;
const _: () = assert!(BODY_BYTES <= CRC_OFFSET);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Superblock {
    pub(crate) geometry: Geometry,
    pub(crate) store_identity: StoreIdentity,
    /// The sequence number of the current checkpoint, which is stored in checkpoint area
    /// `checkpoint_number % 2`.
    pub(crate) checkpoint_number: u64,
    /// Bytes of the checkpoint; always whole pages.
    pub(crate) checkpoint_bytes: u64,
    /// The journal page at which replay starts: that of the first batch after the checkpoint.
    pub(crate) replay_start_page: u32,
    /// Number of journal pages directly before `replay_start_page` that must not be overwritten
    /// yet. Small writes store their file data in the journal, and the checkpoint may still refer
    /// to such data in these pages.
    pub(crate) data_pages_before_replay_start: u32,
    /// The sequence number of the first journal batch after the checkpoint.
    pub(crate) first_batch_sequence_to_replay: u64,
    /// The header checksum of the last journal batch before the checkpoint. Each batch's header
    /// repeats the checksum of the previous header, so the first replayed batch must have this
    /// value.
    pub(crate) previous_batch_header_crc: u32,
    /// The additions to the format that the store may use. A program refuses unknown bits.
    pub(crate) feature_bits: u64,
}

impl Superblock {
    pub(crate) fn encode(&self) -> AlignedBuf {
        let mut b = Vec::with_capacity(BODY_BYTES);
        b.put_u64(MAGIC);
        b.put_u32(FORMAT_VERSION);
        b.put_u32(BLOCK_SIZE as u32);
        b.put_u128(self.store_identity.cluster_id.0);
        b.put_u128(self.store_identity.store_id);
        b.put_u32(self.store_identity.node_id.0);
        b.put_u16(self.store_identity.core_id.0);
        b.put_u16(self.store_identity.pg_count.to_encoded());
        b.put_u64(self.geometry.device_bytes);
        b.put_u64(self.geometry.journal_bytes);
        b.put_u64(self.geometry.checkpoint_area_bytes);
        b.put_u64(self.checkpoint_number);
        b.put_u64(self.checkpoint_bytes);
        b.put_u32(self.replay_start_page);
        b.put_u32(self.data_pages_before_replay_start);
        b.put_u64(self.first_batch_sequence_to_replay);
        b.put_u32(self.previous_batch_header_crc);
        b.put_u32(0);
        b.put_u64(self.feature_bits);
        b.put_u64(0);
        assert_eq!(b.len(), BODY_BYTES, "the layout of docs/change/FORMAT.md");
        let mut out = AlignedBuf::zeroed(BLOCK_SIZE);
        out[..BODY_BYTES].copy_from_slice(&b);
        let crc = crc32c(&out[..CRC_OFFSET]);
        out[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(crate) fn decode(block: &[u8]) -> SuperblockReadResult {
        let mut r = LittleEndianReader::new(block);
        if r.read_u64() != Some(MAGIC) {
            return SuperblockReadResult::Absent;
        }
        let Some(stored) = block.get(CRC_OFFSET..BLOCK_SIZE) else {
            return SuperblockReadResult::Damaged;
        };
        if crc32c(&block[..CRC_OFFSET]).to_le_bytes() != *stored {
            return SuperblockReadResult::Damaged;
        }
        match Self::decode_fields(&mut r) {
            Some(Ok(sb)) => SuperblockReadResult::Valid(sb),
            Some(Err(other)) => other,
            None => SuperblockReadResult::Damaged,
        }
    }

    fn decode_fields(r: &mut LittleEndianReader<'_>) -> Option<Result<Self, SuperblockReadResult>> {
        let version = r.read_u32()?;
        if version != FORMAT_VERSION {
            return Some(Err(SuperblockReadResult::OtherVersion(version)));
        }
        let block_bytes = r.read_u32()?;
        let store_identity = StoreIdentity {
            cluster_id: ClusterId(r.read_u128()?),
            store_id: r.read_u128()?,
            node_id: NodeId(r.read_u32()?),
            core_id: CoreId(r.read_u16()?),
            pg_count: PgCount::from_encoded(r.read_u16()?)?,
        };
        let geometry = Geometry {
            device_bytes: r.read_u64()?,
            journal_bytes: r.read_u64()?,
            checkpoint_area_bytes: r.read_u64()?,
        };
        let mut sb = Self {
            geometry,
            store_identity,
            checkpoint_number: r.read_u64()?,
            checkpoint_bytes: r.read_u64()?,
            replay_start_page: r.read_u32()?,
            data_pages_before_replay_start: r.read_u32()?,
            first_batch_sequence_to_replay: r.read_u64()?,
            previous_batch_header_crc: r.read_u32()?,
            feature_bits: 0,
        };
        let zero = r.read_u32()?;
        sb.feature_bits = r.read_u64()?;
        let journal_page_count = geometry.journal_bytes / BLOCK_SIZE as u64;
        let sound = block_bytes == BLOCK_SIZE as u32
            && zero == 0
            && geometry.check().is_ok()
            && store_identity.pg_count.total() > 0
            && u64::from(sb.replay_start_page) < journal_page_count
            && u64::from(sb.data_pages_before_replay_start) <= journal_page_count
            && sb.checkpoint_bytes <= geometry.checkpoint_area_bytes
            && sb.checkpoint_bytes.is_multiple_of(BLOCK_SIZE as u64);
        if sound && sb.feature_bits & !FEATURE_PARKING != 0 {
            return Some(Err(SuperblockReadResult::UnknownFeatures(sb.feature_bits)));
        }
        sound.then_some(Ok(sb))
    }
}

/// The result of reading one of the four copies of the superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SuperblockReadResult {
    Absent,
    Damaged,
    OtherVersion(u32),
    /// The superblock has this program's format version, but feature bits that it doesn't know.
    UnknownFeatures(u64),
    Valid(Superblock),
}

/// Chooses the superblock to recover from. Only a superblock with at least two identical valid
/// copies counts. Among those, the highest checkpoint number wins.
pub(crate) fn choose_superblock(copies: &[SuperblockReadResult]) -> Result<Superblock, OpenError> {
    let valid: Vec<&Superblock> = copies
        .iter()
        .filter_map(|c| if let SuperblockReadResult::Valid(sb) = c { Some(sb) } else { None })
        .collect();
    let pair = valid
        .iter()
        .filter(|a| valid.iter().filter(|b| b == a).count() >= 2)
        .max_by_key(|sb| sb.checkpoint_number);
    if let Some(sb) = pair {
        return Ok(**sb);
    }
    if let Some(found) = copies
        .iter()
        .find_map(|c| if let SuperblockReadResult::OtherVersion(v) = c { Some(*v) } else { None })
    {
        return Err(OpenError::OtherVersion { found, expected: FORMAT_VERSION });
    }
    if let Some(bits) = copies.iter().find_map(|c| {
        if let SuperblockReadResult::UnknownFeatures(b) = c { Some(*b) } else { None }
    }) {
        return Err(OpenError::UnknownFeatures { bits });
    }
    if copies.iter().all(|c| *c == SuperblockReadResult::Absent) {
        return Err(OpenError::NotFormatted);
    }
    Err(OpenError::Superblocks { valid: valid.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sb(checkpoint_number: u64) -> Superblock {
        Superblock {
            geometry: Geometry::for_device(64 << 20).expect("large enough"),
            store_identity: StoreIdentity {
                cluster_id: ClusterId(1),
                store_id: 2,
                node_id: NodeId(3),
                core_id: CoreId(4),
                pg_count: 64.into(),
            },
            checkpoint_number,
            checkpoint_bytes: 4096,
            replay_start_page: 7,
            data_pages_before_replay_start: 3,
            first_batch_sequence_to_replay: 9,
            previous_batch_header_crc: 10,
            feature_bits: FEATURE_PARKING,
        }
    }

    #[test]
    fn superblocks_round_trip_and_any_flipped_bit_is_seen() {
        let bytes = sb(5).encode();
        assert_eq!(Superblock::decode(&bytes), SuperblockReadResult::Valid(sb(5)));
        for at in [0usize, 8, 20, 100, 135, 2000, 4095] {
            let mut bad = bytes.to_vec();
            bad[at] ^= 4;
            assert!(!matches!(Superblock::decode(&bad), SuperblockReadResult::Valid(_)));
        }
    }

    #[test]
    fn an_unknown_feature_bit_refuses_the_store() {
        let copy = Superblock::decode(&Superblock { feature_bits: 3, ..sb(5) }.encode());
        let refusal = choose_superblock(&[copy; 4]);
        assert!(matches!(refusal, Err(OpenError::UnknownFeatures { bits: 3 })));
    }

    #[test]
    fn two_identical_copies_decide() {
        let v = |n| SuperblockReadResult::Valid(sb(n));
        assert_eq!(
            choose_superblock(&[v(2), v(1), v(1), v(1)]).expect("old ones").checkpoint_number,
            1
        );
        assert_eq!(
            choose_superblock(&[v(2), v(2), SuperblockReadResult::Damaged, v(1)])
                .expect("new ones")
                .checkpoint_number,
            2
        );
        assert!(matches!(
            choose_superblock(&[
                v(2),
                SuperblockReadResult::Damaged,
                SuperblockReadResult::Damaged,
                v(1)
            ]),
            Err(OpenError::Superblocks { valid: 2 })
        ));
        assert!(matches!(
            choose_superblock(&[SuperblockReadResult::Absent; 4]),
            Err(OpenError::NotFormatted)
        ));
    }
}
