//! Serves `ebb meta dump`, which reads a snapshot of the namespace, one page per call. The file
//! system stays writable meanwhile.
//!
//! Each page comes with a cursor, which the caller sends back to get the next page. The leader
//! keeps one snapshot at a time, until no caller asks for it any more. It also begins
//! `ebb meta load`.

use crate::base::ShardContext;
use ebb_dataplane_protocol::{InodeId, ProtocolChange, ProtocolVersion, codec};
use ebb_metaplane_protocol::dump::{DUMP_RECORDS_PER_PAGE_MAX, DumpLoadStep, DumpPage};
use ebb_metaplane_protocol::{Command, CommandReply, FsError, FsResult};
use ebb_namespace::{StateReader, SubtreeWalkCursor};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_voter::raft::kv::PointInTimeStateView;
use std::sync::Arc;
use std::time::Duration;

/// The point-in-time view of the metadata that `ebb meta dump` reads is dropped if no page is
/// requested for this long.
const DUMP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct MetadataDumpState {
    dump_number: u64,
    snapshot_and_last_read_at: Option<(Arc<PointInTimeStateView>, Instant)>,
}

/// Holds the snapshot that is being dumped, and reads its pages.
pub(crate) struct MetadataDump {
    context: Arc<ShardContext>,
    state: Arc<Mutex<MetadataDumpState>>,
}

impl MetadataDump {
    pub(crate) fn new(context: &Arc<ShardContext>) -> Self {
        Self { context: Arc::clone(context), state: Arc::default() }
    }

    /// Returns one page of a metadata dump. If `dump_number_and_cursor` is `None`, takes a new
    /// snapshot and returns its first page. Otherwise continues the given dump at the given
    /// position.
    pub(crate) async fn next_metadata_dump_page(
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
        let frozen_state = self.use_snapshot(dump_number).ok_or_else(|| {
            FsError::Invalid("this dump ended (new leader, or a timeout): start again".into())
        })?;
        let cluster = self.context.cluster_id.to_string();
        let page = ebb_rpc::host::run_blocking(move || {
            read_dump_page(&frozen_state, dump_number, walk, cluster)
        })
        .await;
        let page = page.map_err(|e| FsError::Io(e.to_string()))??;
        if page.next_cursor.is_none() {
            self.drop_snapshot(dump_number);
        }
        Ok(page)
    }

    /// Begins the load of a dump, and returns when the namespace takes its records.
    pub(crate) async fn begin_load(&self) -> FsResult<CommandReply> {
        let needs_upgrade = self.context.read_state(|r| {
            Ok(!r.has_change(ProtocolChange::LoadReplacesImportedNames) && r.has_only_imports()?)
        })?;
        loop {
            let begin = Command::Load(DumpLoadStep::Begin, Vec::new());
            let reply = self.context.submit_server_command(begin).await;
            let reply = reply.map_err(|refusal| match refusal {
                FsError::Invalid(_) if needs_upgrade => FsError::Invalid(
                    "the cluster has read names from its bucket, and has the bucket's protocol \
                     version, in which no dump can replace them: run `ebb upgrade finish` first"
                        .into(),
                ),
                refusal => refusal,
            })?;
            if !self.context.read_state(|r| r.is_dropping_imported_names())? {
                return Ok(reply);
            }
        }
    }

    async fn begin_dump(&self) -> FsResult<u64> {
        // The snapshot includes everything that was acknowledged before this call.
        self.context.voter.read(|_| ()).await?;
        let frozen_state = self.context.voter.point_in_time_view().await?;
        if StateReader(&frozen_state.reader()).has_prepared_renames() {
            // A rename between metadata shards is in progress, so the renamed file would be in the
            // dump twice, or not at all.
            return Err(ebb_namespace::retry_later_error(
                "a name is on its way to another metadata shard",
            ));
        }
        self.keep_snapshot(frozen_state)
    }

    /// Starts a dump of the snapshot `frozen_state`, and returns the number by which later calls
    /// identify the dump. Fails while another dump is running.
    fn keep_snapshot(&self, frozen_state: PointInTimeStateView) -> FsResult<u64> {
        let dump_number = {
            let mut slot = self.state.lock();
            if slot
                .snapshot_and_last_read_at
                .as_ref()
                .is_some_and(|(_, asked)| asked.elapsed() < DUMP_IDLE_TIMEOUT)
            {
                let why = "another dump is running".into();
                return Err(FsError::Again { retry_after_ms: 1_000, why });
            }
            slot.dump_number += 1;
            slot.snapshot_and_last_read_at = Some((Arc::new(frozen_state), Instant::now()));
            slot.dump_number
        };
        tokio::spawn(drop_dump_snapshot_when_idle(Arc::downgrade(&self.state), dump_number));
        Ok(dump_number)
    }

    /// Returns the snapshot of a dump, and restarts its timeout. `None`: the dump has ended.
    fn use_snapshot(&self, dump_number: u64) -> Option<Arc<PointInTimeStateView>> {
        let mut slot = self.state.lock();
        let current = slot.dump_number == dump_number;
        slot.snapshot_and_last_read_at.as_mut().filter(|_| current).map(|(frozen_state, asked)| {
            *asked = Instant::now();
            Arc::clone(frozen_state)
        })
    }

    /// Drops the snapshot of a dump.
    fn drop_snapshot(&self, dump_number: u64) {
        let mut slot = self.state.lock();
        if slot.dump_number == dump_number {
            slot.snapshot_and_last_read_at = None;
        }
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

/// Drops the snapshot of a metadata dump once no client has read it for `DUMP_IDLE_TIMEOUT`. While
/// a snapshot exists, the state database can't reuse freed space, so its file keeps growing.
async fn drop_dump_snapshot_when_idle(
    slot: std::sync::Weak<Mutex<MetadataDumpState>>,
    dump_number: u64,
) {
    loop {
        tokio::time::sleep(DUMP_IDLE_TIMEOUT / 3).await;
        let Some(slot) = slot.upgrade() else { return };
        let mut slot = slot.lock();
        let asked = slot.snapshot_and_last_read_at.as_ref().map(|(_, asked)| asked.elapsed());
        match asked {
            Some(age) if slot.dump_number == dump_number && age < DUMP_IDLE_TIMEOUT => {}
            Some(_) if slot.dump_number == dump_number => slot.snapshot_and_last_read_at = None,
            _ => return,
        }
    }
}
