//! Seals (PROTOCOL §3): the primary of every stripe below the allocation limit ends the generation,
//! whether or not it has data of that generation.
//!
//! The map is read after `FlushBegin` was applied. All grants of the sealed generation are older
//! than that, so all cores with its data are primaries in this map or an older one. And a group
//! moves only when it has no dirty data.

use super::Nodes;
use super::cores::{self, CoreError};
use crate::base::fs_error;
use ebb_dataplane_protocol::control::{Control, ControlReply, INODES_PER_REQUEST_MAX, SealItem};
use ebb_dataplane_protocol::{ByteRange, CoreRef, Generation, InodeId};
use ebb_metaplane_protocol::FsResult;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// The timeout of a call that seals files at one primary. The calls to all primaries run
/// concurrently.
const SEAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of sealing one file: the replies of all its primaries, merged.
#[derive(Clone, Debug, Default)]
pub(crate) struct SealResult {
    /// The file's dirty byte ranges, from the sealed generation of writes and from older
    /// generations.
    pub(crate) dirty_ranges: Vec<ByteRange>,
    /// The highest end offset of any write to the file, in bytes.
    pub(crate) high_water: u64,
}

/// A file to seal, with the generation of writes that ends, and the offset below which the file may
/// have data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileToSeal {
    pub(crate) inode: InodeId,
    pub(crate) generation: Generation,
    pub(crate) alloc_limit: u64,
}

impl Nodes {
    /// Seals files at all their primaries, so that the given generation accepts no more writes.
    /// Returns each file's dirty ranges, or an error if one of its primaries didn't reply in time.
    pub(crate) async fn seal(
        &self,
        items: &[FileToSeal],
    ) -> FsResult<HashMap<InodeId, Result<SealResult, String>>> {
        let map = self.voter.peek(|_, r| r.map()).map_err(fs_error)??;
        let mut by_core: BTreeMap<CoreRef, Vec<SealItem>> = BTreeMap::new();
        let mut found: HashMap<InodeId, Result<SealResult, String>> = HashMap::new();
        for item in items {
            found.insert(item.inode, Ok(SealResult::default()));
            for core in cores::primaries_of_file(&map, item.inode, item.alloc_limit) {
                let seal = SealItem {
                    inode: item.inode,
                    generation: item.generation,
                    alloc_limit: item.alloc_limit,
                };
                by_core.entry(core).or_default().push(seal);
            }
        }
        let timeout = SEAL_TIMEOUT;
        let map = &map;
        let calls = by_core.into_iter().flat_map(|(core, items)| {
            items
                .chunks(INODES_PER_REQUEST_MAX)
                .map(<[SealItem]>::to_vec)
                .map(|batch| async move {
                    let request = Control::Seal(map.version, batch.clone());
                    let reply = self.cores.call(map, core, &request, timeout).await;
                    let sealed = reply.and_then(|reply| match reply {
                        ControlReply::Sealed(items) => Ok(items),
                        other => Err(cores::unexpected_reply(core, &other)),
                    });
                    (batch, sealed)
                })
                .collect::<Vec<_>>()
        });
        for (asked, answer) in futures::future::join_all(calls).await {
            match answer {
                Ok(items) => {
                    let items: HashMap<InodeId, _> =
                        items.into_iter().map(|i| (i.inode, i)).collect();
                    for seal in asked {
                        let entry =
                            found.entry(seal.inode).or_insert_with(|| Ok(SealResult::default()));
                        match (items.get(&seal.inode), entry) {
                            (Some(i), Ok(sealed)) if i.generation == seal.generation => {
                                sealed.dirty_ranges.extend_from_slice(&i.extents);
                                sealed.high_water = sealed.high_water.max(i.written_end_offset);
                            }
                            (_, entry @ Ok(_)) => {
                                *entry = Err("a core's reply lacks the inode".into());
                            }
                            (_, Err(_)) => {}
                        }
                    }
                }
                Err(e) => record_seal_failure(&mut found, &asked, &e),
            }
        }
        Ok(found)
    }
}

fn record_seal_failure(
    found: &mut HashMap<InodeId, Result<SealResult, String>>,
    asked: &[SealItem],
    e: &CoreError,
) {
    for seal in asked {
        found.insert(seal.inode, Err(format!("sealing failed: {e}")));
    }
}
