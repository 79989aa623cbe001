//! Serves `ebb meta dump`, which reads a snapshot of the namespace, one page per call. The file
//! system stays writable meanwhile.
//!
//! Each page comes with a cursor, which the caller sends back to get the next page. The leader
//! keeps one snapshot at a time, until no caller asks for it any more.

use crate::base::fs_error;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{InodeId, ProtocolVersion, codec};
use ebb_metaplane_protocol::dump::{DUMP_RECORDS_PER_PAGE_MAX, DumpPage};
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::{StateReader, SubtreeWalkCursor};
use ebb_voter::raft::kv::PointInTimeStateView;

impl MetadataShardService {
    /// Returns one page of a metadata dump. If `dump_number_and_cursor` is `None`, takes a new
    /// snapshot and returns its first page. Otherwise continues the given dump at the given
    /// position.
    pub(super) async fn next_metadata_dump_page(
        &self,
        dump_number_and_cursor: Option<(u64, Vec<u8>)>,
    ) -> FsResult<DumpPage> {
        let (dump_number, walk) = match dump_number_and_cursor {
            None => (self.begin_dump().await?, None),
            Some((dump_number, at)) => {
                let walk: SubtreeWalkCursor = codec::decode(&at)
                    .map_err(|_| FsError::Invalid("invalid position in a dump".into()))?;
                (dump_number, Some(walk))
            }
        };
        let frozen_state = self.current_dump.snapshot(dump_number).ok_or_else(|| {
            FsError::Invalid("this dump ended (new leader, or a timeout): start again".into())
        })?;
        let cluster = self.cluster_id.to_string();
        let page = ebb_rpc::host::run_blocking(move || {
            read_dump_page(&frozen_state, dump_number, walk, cluster)
        })
        .await;
        let page = page.map_err(|e| FsError::Io(e.to_string()))??;
        if page.next_cursor.is_none() {
            self.current_dump.end(dump_number);
        }
        Ok(page)
    }

    async fn begin_dump(&self) -> FsResult<u64> {
        // The snapshot includes everything that was acknowledged before this call.
        self.voter.read(|_, _| ()).await.map_err(fs_error)?;
        let frozen_state = self.voter.point_in_time_view().await.map_err(fs_error)?;
        if StateReader(&frozen_state.reader()).has_prepared_renames() {
            // A rename between metadata shards is in progress, so the renamed file would be in the
            // dump twice, or not at all.
            return Err(ebb_namespace::retry_later_error(
                "a name is on its way to another metadata shard",
            ));
        }
        self.current_dump.begin(frozen_state)
    }
}

/// Reads one page of a dump. Blocks on disk.
fn read_dump_page(
    frozen_state: &PointInTimeStateView,
    dump_id: u64,
    walk: Option<SubtreeWalkCursor>,
    cluster_id: String,
) -> FsResult<DumpPage> {
    let view = frozen_state.reader();
    let r = StateReader(&view);
    let first = walk.is_none();
    let mut walk = walk.unwrap_or_else(|| SubtreeWalkCursor::at_start_of_dir(InodeId::ROOT));
    let mut records = Vec::new();
    if first {
        records.push(r.root_dump_record()?);
    }
    records.extend(r.next_dump_records(&mut walk, DUMP_RECORDS_PER_PAGE_MAX - records.len())?);
    let (started_at, inode_count) =
        (ebb_voter::raft::clock::now(), r.namespace_status()?.inode_count);
    view.take_storage_error().map_err(|e| FsError::Io(e.to_string()))?;
    let next_cursor = (!walk.is_done()).then(|| codec::encode(&walk, ProtocolVersion::NEWEST));
    Ok(DumpPage { dump_id, cluster_id, started_at, inode_count, records, next_cursor })
}
