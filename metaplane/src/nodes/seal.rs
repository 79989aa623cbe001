//! Seals a file's write generation before a flush to S3 (PROTOCOL R3–R10). Each write carries a
//! generation number, which says to which flush it belongs. After the seal, the primaries refuse
//! further writes with that number.
//!
//! The request goes to the primary of every stripe that clients were allowed to write, whether or
//! not the primary has data. These primaries have all data of the generation, because:
//!
//! 1. No client gets write access for the generation after the `FlushBegin` command.
//! 2. The cluster map is read after that command. So all writes went to primaries of this map or of
//!    an older one.
//! 3. When a placement group changes its primary, the new primary has all of the group's dirty
//!    data.

use super::{DataNodeManager, cores};
use ebb_dataplane_protocol::control::{
    ControlReply, ControlRequest, INODES_PER_REQUEST_MAX, WriteGenerationSealRequest,
};
use ebb_dataplane_protocol::{ByteRange, CoreRef, Generation, InodeId};
use ebb_metaplane_protocol::FsResult;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// The timeout of a seal call to one primary. A seal makes the primary freeze the files' present
/// content for a flush to S3. The calls to all primaries run concurrently.
const GENERATION_SEAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The dirty byte ranges and the highest written offset of a file. The file's primaries report them
/// when they freeze (seal) its content for a flush to S3, and this type merges their reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct SealedGenerationRanges {
    /// The file's byte ranges that were written before the seal, and aren't in S3 yet.
    pub(crate) dirty_byte_ranges: Vec<ByteRange>,
    /// The highest end offset of the writes in the sealed write generation, in bytes, or 0 if there
    /// are none. A later truncate lowers the value.
    pub(crate) written_end_offset: u64,
}

/// A request to seal one file, for a flush to S3 or to fence a writer. Each write carries a
/// generation number, and after the seal the data nodes refuse writes that carry
/// `write_generation`. The file has no written data at or above `write_offset_limit`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GenerationToSeal {
    pub(crate) inode: InodeId,
    pub(crate) write_generation: Generation,
    pub(crate) write_offset_limit: u64,
}

impl DataNodeManager {
    /// Seals files, for a flush to S3 or to fence a writer. Each write carries a generation number.
    /// This call makes all primaries of a file refuse further writes that carry the item's
    /// `write_generation`.
    ///
    /// Returns for each file its dirty byte ranges, or an error if a primary didn't reply in time.
    pub(crate) async fn seal_file_generations(
        &self,
        items: &[GenerationToSeal],
    ) -> FsResult<HashMap<InodeId, Result<SealedGenerationRanges, String>>> {
        let map = self.cluster_map()?;
        let mut by_core: BTreeMap<CoreRef, Vec<WriteGenerationSealRequest>> = BTreeMap::new();
        let mut found: HashMap<InodeId, Result<SealedGenerationRanges, String>> = HashMap::new();
        for item in items {
            found.insert(item.inode, Ok(SealedGenerationRanges::default()));
            for core in cores::primaries_of_file(&map, item.inode, item.write_offset_limit) {
                let seal = WriteGenerationSealRequest {
                    inode: item.inode,
                    generation_to_seal: item.write_generation,
                    write_offset_limit: item.write_offset_limit,
                };
                by_core.entry(core).or_default().push(seal);
            }
        }
        let timeout = GENERATION_SEAL_TIMEOUT;
        let map = &map;
        let calls = by_core.into_iter().flat_map(|(core, items)| {
            items
                .chunks(INODES_PER_REQUEST_MAX)
                .map(<[WriteGenerationSealRequest]>::to_vec)
                .map(|batch| async move {
                    let request = ControlRequest::Seal(map.version, batch.clone());
                    let (cores, accessor) = (&self.core_connections, ControlReply::into_sealed);
                    (batch, cores.call(map, core, &request, timeout, accessor).await)
                })
                .collect::<Vec<_>>()
        });
        for (asked, answer) in futures::future::join_all(calls).await {
            match answer {
                Ok(items) => {
                    let items: HashMap<InodeId, _> =
                        items.into_iter().map(|i| (i.inode, i)).collect();
                    for seal in asked {
                        let entry = found
                            .entry(seal.inode)
                            .or_insert_with(|| Ok(SealedGenerationRanges::default()));
                        match (items.get(&seal.inode), entry) {
                            (Some(i), Ok(sealed))
                                if i.sealed_generation == seal.generation_to_seal =>
                            {
                                sealed.dirty_byte_ranges.extend_from_slice(&i.dirty_ranges);
                                sealed.written_end_offset =
                                    sealed.written_end_offset.max(i.written_end_offset);
                            }
                            (_, entry @ Ok(_)) => {
                                *entry = Err("a core's reply lacks the inode".into());
                            }
                            (_, Err(_)) => {}
                        }
                    }
                }
                Err(e) => {
                    for seal in asked {
                        found.insert(seal.inode, Err(format!("sealing failed: {e}")));
                    }
                }
            }
        }
        Ok(found)
    }
}
