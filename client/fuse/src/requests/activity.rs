//! Answers "why is my job slow?" for `ebb stats`: the calls that wait now, and the busiest files.
//!
//! The answer is an extended attribute like that of `stats.rs`, which each user of the mount can
//! read. It comes from memory, and from probes with a timeout. It names a file and a process only
//! if both of these hold:
//!
//! - The calls are the reader's own, or the reader is root or has made the mount.
//! - The file is below the directory at which the attribute is read. So a container learns nothing
//!   about the files beside its bind mount.

use crate::kernel::connection::{PendingRequest, Reply};
use crate::kernel::meter::RequestKind;
use crate::kernel::processes::read_thread_file;
use crate::kernel::usage::UsedNode;
use crate::requests::state::MountState;
use crate::requests::stats::XATTR_BYTES_MAX;
use crate::requests::xattr::reply_with_value_or_size;
use crate::view::nodes::ROOT_NODE_ID;
use ebb_client::{WaitCause, WaitDiagnosis};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// The extended attribute that has a [`MountActivity`].
pub(crate) const ACTIVITY_XATTR: &str = "system.ebb.activity";
/// A call counts as waiting after this time. By then the client has noticed a slow transfer.
const WAIT_MIN: Duration = Duration::from_secs(2);
/// Maximum length of [`MountActivity::waiting`].
const WAITING_ROWS_MAX: usize = 10;
/// A longer path loses its beginning.
const PATH_CHARS_MAX: usize = 256;

/// Calls of one kind and one process that wait for the same file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingCalls {
    /// The FUSE name of the calls, such as `read`.
    pub call: String,
    /// Their number.
    pub count: u64,
    /// How long the oldest one has waited, in ms.
    pub waited_ms: u64,
    /// What they wait for.
    pub waits_for: WaitCause,
    /// As in [`BusyFile::file`]. `None`: the reader may not see it.
    pub file: Option<String>,
    /// The calling process. `None`: the reader or the mount may not see it.
    pub process_id: Option<u32>,
    /// The name of that process.
    pub process_name: Option<String>,
}

/// One user's finished calls on a file. A call with a name counts for its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyFile {
    /// The path from the mount point, as the user has last looked it up. If the mount has forgotten
    /// names, the path begins with `…`, or is `inode N`.
    pub file: String,
    /// The file's inode number.
    pub inode: u64,
    /// The user who has made the calls.
    pub uid: u32,
    /// When these counts began, in µs after the start of the mount's server.
    pub counted_from_us: u64,
    /// Number of calls.
    pub calls: u64,
    /// Their total time, in µs.
    pub total_us: u64,
    /// The bytes that they have read.
    pub read_bytes: u64,
    /// The bytes that they have written.
    pub written_bytes: u64,
}

/// What a mount is busy with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountActivity {
    /// Number of calls that have waited for 2 s or more, also those that `waiting` leaves out.
    pub waiting_count: u64,
    /// These calls, the oldest first.
    pub waiting: Vec<WaitingCalls>,
    /// The files whose calls have taken the most time, in that order.
    pub busiest_files: Vec<BusyFile>,
}

impl MountActivity {
    /// Subtracts the calls that an `earlier` sample has counted from the busiest files.
    pub(crate) fn delta_since(&self, earlier: &Self) -> Self {
        let (mut delta, key) = (self.clone(), |f: &BusyFile| (f.inode, f.uid, f.counted_from_us));
        for file in &mut delta.busiest_files {
            if let Some(old) = earlier.busiest_files.iter().find(|old| key(old) == key(file)) {
                file.calls = file.calls.saturating_sub(old.calls);
                file.total_us = file.total_us.saturating_sub(old.total_us);
                file.read_bytes = file.read_bytes.saturating_sub(old.read_bytes);
                file.written_bytes = file.written_bytes.saturating_sub(old.written_bytes);
            }
        }
        delta.busiest_files.retain(|file| file.calls > 0);
        delta.busiest_files.sort_by_key(|file| Reverse(file.total_us));
        delta
    }

    /// The attribute's value. It leaves out the least busy files, if they don't fit.
    fn into_xattr_value(mut self) -> Vec<u8> {
        loop {
            let text = serde_json::to_vec(&self).unwrap_or_default();
            if text.len() <= XATTR_BYTES_MAX || self.busiest_files.is_empty() {
                return text;
            }
            self.busiest_files.truncate(self.busiest_files.len() * 3 / 4);
        }
    }
}

/// The id and the name of a thread's process. Unlike `cmdline`, these files of /proc don't wait for
/// a process whose page fault hangs.
fn process_of_thread(thread: u32) -> Option<(u32, String)> {
    let status = read_thread_file(thread, "status")?;
    let id = status.lines().find_map(|line| line.strip_prefix("Tgid:"))?.trim().parse().ok()?;
    Some((id, read_thread_file(id, "comm")?.trim_end().to_owned()))
}

impl MountState {
    /// Replies to the getxattr of [`ACTIVITY_XATTR`] into a buffer of `size` bytes.
    pub(crate) fn reply_with_activity(self: &Arc<Self>, size: u32, reply: Reply) {
        self.spawn_background_task(async move |s| {
            let mut activity = MountActivity::default();
            s.add_waiting_calls(reply.used_node, &mut activity).await;
            activity.busiest_files = s.busiest_files(reply.used_node);
            reply_with_value_or_size("getxattr", Ok(activity.into_xattr_value()), size, reply);
        });
    }

    /// The path of `name` in the node `used`, or of that node itself. `None` if `reader`, who asks
    /// at a directory, may not see it.
    fn path_for_reader(&self, reader: UsedNode, used: UsedNode, name: &[u8]) -> Option<String> {
        [used.uid, 0, nix::unistd::geteuid().as_raw()].contains(&reader.uid).then_some(())?;
        let (mut names, is_whole) = self.kernel_cache.connection.usage.path_from(reader.node, used);
        if !is_whole {
            (reader.node == ROOT_NODE_ID).then_some(())?;
            let inode = || format!("inode {}", self.fuse_nodes.inode_of(used.node).to_st_ino());
            names.insert(0, if names.is_empty() { inode() } else { "…".to_owned() });
        }
        names.extend((!name.is_empty()).then(|| String::from_utf8_lossy(name).into_owned()));
        let path = if names.is_empty() { ".".to_owned() } else { names.join("/") };
        Some(match path.char_indices().nth_back(PATH_CHARS_MAX) {
            Some((at, _)) => format!("…{}", &path[at..]),
            None => path,
        })
    }

    fn busiest_files(&self, reader: UsedNode) -> Vec<BusyFile> {
        let mut loads = self.kernel_cache.connection.usage.loads();
        loads.sort_by_key(|(_, load)| Reverse(load.total_time));
        let files = loads.into_iter().filter_map(|(used, load)| {
            Some(BusyFile {
                file: self.path_for_reader(reader, used, b"")?,
                inode: self.fuse_nodes.inode_of(used.node).to_st_ino(),
                uid: used.uid,
                counted_from_us: (load.first_used_at - self.request_meter.mounted_at).as_micros()
                    as u64,
                calls: load.calls,
                total_us: load.total_time.as_micros() as u64,
                read_bytes: load.read_bytes,
                written_bytes: load.written_bytes,
            })
        });
        files.collect()
    }

    async fn add_waiting_calls(&self, reader: UsedNode, activity: &mut MountActivity) {
        let connection = &self.kernel_cache.connection;
        let mut pending = connection.requests_older_than(WAIT_MIN);
        if pending.is_empty() {
            return;
        }
        let diagnosis = self.fs.cluster().diagnose_waits().await;
        // A call that has ended during the probes has no cause any more.
        pending.retain(|(unique, _)| connection.is_pending(*unique));
        pending.sort_by_key(|(_, request)| request.began_at);
        for (_, request) in pending {
            let Some(new) = self.describe_wait(reader, &request, &diagnosis) else { continue };
            activity.waiting_count += 1;
            let is_alike = |row: &&mut WaitingCalls| {
                (&row.call, row.waits_for, &row.file, row.process_id)
                    == (&new.call, new.waits_for, &new.file, new.process_id)
            };
            if let Some(row) = activity.waiting.iter_mut().find(is_alike) {
                row.count += 1;
            } else if activity.waiting.len() < WAITING_ROWS_MAX {
                activity.waiting.push(new);
            }
        }
    }

    fn describe_wait(
        &self,
        reader: UsedNode,
        request: &PendingRequest,
        diagnosis: &WaitDiagnosis,
    ) -> Option<WaitingCalls> {
        use RequestKind::{Flush, Fsync, Read, Syncfs, Write};
        let (kind, inode) = (request.kind?, self.fuse_nodes.inode_of(request.used_node.node));
        let writes = matches!(kind, Write | Flush | Fsync | Syncfs);
        let waits_for = match diagnosis.cause(inode, matches!(kind, Read), writes) {
            cause if cause != WaitCause::Leader && request.waits_for_lock() => WaitCause::Lock,
            cause => cause,
        };
        let file = self.path_for_reader(reader, request.used_node, &request.name);
        let process = file.as_ref().and_then(|_| process_of_thread(request.caller_thread_id));
        let (process_id, process_name) = process.unzip();
        let (call, waited_ms) = (kind.name(), request.began_at.elapsed().as_millis() as u64);
        Some(WaitingCalls { call, count: 1, waited_ms, waits_for, file, process_id, process_name })
    }
}
