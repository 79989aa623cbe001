//! Lets the commands of `ebb` work through a mount. A command reads an extended attribute, and the
//! mount answers in its place. Both ends are here.
//!
//! **R298 The user of a mount may flush, warm and count there, with her own rights.** The kernel
//! checks that she may read the path. Below it, the leader's walk enters only the directories that
//! she may read, and a warm fetches only such files. No link is followed out of the mount. A flush
//! uploads the whole subtree, as the cluster would soon do by itself, but counts nothing, and names
//! only files that she can see. Each user has a few calls of each kind at a time. *Prevents*: A
//! user learns the names or sizes in a closed directory, or keeps the leader busy with the mount's
//! key.
//! *Checked by*: `tests/e2e/local_paths.py`.

use crate::config::MountOrigin;
use crate::kernel::connection::Reply;
use crate::kernel::credentials::Credentials;
use crate::kernel::threads::POLLING_THREADS;
use crate::requests::state::MountState;
use crate::requests::stats::XATTR_BYTES_MAX;
use crate::requests::xattr::reply_with_value_or_size;
use crate::view::nodes::ROOT_NODE_ID;
use ebb_client::path::components;
use ebb_client::{ClientError, FileOwner, InodeId, Result, Subtree, SubtreeCall, Warming};
use ebb_dataplane_protocol::{ProtocolVersion, codec};
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::mount_user::MountUser;
use ebb_metaplane_protocol::totals::TotalsQuery;
use ebb_metaplane_protocol::{AdminReply, FsError, Response};
use ebb_rpc::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::io;
use std::mem::{Discriminant, discriminant};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The attribute with a directory's [`Location`], as JSON.
pub(crate) const LOCATION_XATTR: &str = "system.ebb.location";
/// The start of the attributes that stand for a [`SubtreeCall`]. They are in `user.`, so that the
/// kernel checks the right to read. Their value is the encoded [`Response`].
const CALL_XATTR_PREFIX: &[u8] = b"user.ebb.call.";
/// An attribute's name has at most 255 bytes, so it takes only this much of a file's name.
const AFTER_BYTES_MAX: usize = 230;
/// Number of entries in a page of totals, if they fit into an attribute.
const TOTALS_PER_XATTR: u32 = 500;
/// Maximum number of one user's flushes at a time, and likewise of her warms and of her counts.
/// Further ones wait.
const CALLS_PER_USER_MAX: usize = 4;
/// The first and the longest pause between two looks at whether a warm has ended.
const WARM_POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(5), Duration::from_secs(1)];

/// What a mount says about one of its files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Location {
    /// The id of the cluster.
    pub cluster_id: String,
    /// The cluster's metadata servers.
    pub addresses: Vec<String>,
    /// How the mount has found them.
    pub origin: MountOrigin,
    /// The path that was mounted. The directory may have been renamed since.
    pub root_path: String,
    /// The id of the file's inode.
    pub inode: u64,
}

impl Location {
    /// Asks the mount of `path`. Fails with ENODATA if it is of an older release.
    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&read_xattr(path, LOCATION_XATTR.as_bytes())?)?)
    }
}

fn read_xattr(path: &Path, name: &[u8]) -> io::Result<Vec<u8>> {
    let mut value = vec![0; XATTR_BYTES_MAX];
    let length = rustix::io::retry_on_intr(|| rustix::fs::getxattr(path, name, &mut value[..]))?;
    value.truncate(length);
    Ok(value)
}

/// Runs `work`, which blocks while a mount hangs, so that the program can still end at a signal.
/// The runtime would wait for a blocking thread of its own.
pub async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)?
}

/// Returns the subtree at the local `path`, whose calls go through its mount. A page of totals may
/// begin before the name that it should follow.
pub fn subtree_in_mount(path: PathBuf) -> Subtree {
    Subtree::new(path.display().to_string(), move |call| {
        let path = path.clone();
        async move {
            let name = xattr_of_call(&call).ok_or_else(|| {
                FsError::Denied("this needs the cluster's key or a token, not only a mount".into())
            })?;
            let shown = path.display().to_string();
            let value = on_own_thread(move || read_xattr(&path, &name)).await;
            let value = value.map_err(|e| FsError::Io(format!("{shown}: {e}")))?;
            let response = codec::decode::<Response>(&value);
            Ok(response.map_err(|e| FsError::Io(e.to_string()))?.into_admin()??)
        }
    })
}

fn xattr_of_call(call: &SubtreeCall) -> Option<Vec<u8>> {
    let (name, argument) = match call {
        SubtreeCall::Flush { wait: false } => ("flush", &[][..]),
        SubtreeCall::Flush { wait: true } => ("flush-and-wait", &[][..]),
        SubtreeCall::Warm => ("warm", &[][..]),
        SubtreeCall::WarmProgress => ("warm-progress", &[][..]),
        SubtreeCall::Totals(TotalsQuery { limit: 0, .. }) => ("total", &[][..]),
        SubtreeCall::Totals(TotalsQuery { after, .. }) => {
            ("totals/", &after[..after.len().min(AFTER_BYTES_MAX)])
        }
        SubtreeCall::SendDeletes | SubtreeCall::Evict => return None,
    };
    Some([CALL_XATTR_PREFIX, name.as_bytes(), argument].concat())
}

/// The reverse of [`xattr_of_call`].
pub(crate) fn call_of_xattr(name: &[u8]) -> Option<SubtreeCall> {
    let totals = |after: &[u8], limit| {
        SubtreeCall::Totals(TotalsQuery { after: after.into(), limit, is_exact: after.is_empty() })
    };
    Some(match name.strip_prefix(CALL_XATTR_PREFIX)? {
        b"flush" => SubtreeCall::Flush { wait: false },
        b"flush-and-wait" => SubtreeCall::Flush { wait: true },
        b"warm" => SubtreeCall::Warm,
        b"warm-progress" => SubtreeCall::WarmProgress,
        b"total" => totals(b"", 0),
        other => totals(other.strip_prefix(b"totals/")?, TOTALS_PER_XATTR),
    })
}

type UidAndKindOfCall = (u32, Discriminant<SubtreeCall>);

/// Limits each user's calls of each kind ([`CALLS_PER_USER_MAX`]).
#[derive(Default)]
pub(crate) struct SubtreeCallPermits(Mutex<HashMap<UidAndKindOfCall, Arc<Semaphore>>>);

impl SubtreeCallPermits {
    fn of_user(&self, uid: u32, call: &SubtreeCall) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = all.entry((uid, discriminant(call)));
        Arc::clone(permits.or_insert_with(|| Arc::new(Semaphore::new(CALLS_PER_USER_MAX))))
    }
}

impl MountState {
    /// Returns the value of [`LOCATION_XATTR`].
    pub(crate) fn location_json(&self, inode: InodeId) -> Vec<u8> {
        let cluster = self.fs.cluster();
        let location = Location {
            cluster_id: cluster.map().cluster.to_string(),
            addresses: cluster.meta_addresses(),
            origin: self.config.origin.clone(),
            root_path: self.config.subdirectory.clone().unwrap_or_default(),
            inode: inode.0,
        };
        serde_json::to_vec(&location).unwrap_or_default()
    }

    /// Answers a getxattr that stands for `call`. `caller` has its sender's ids and thread.
    pub(crate) fn answer_subtree_call(
        self: &Arc<Self>,
        inode: InodeId,
        call: SubtreeCall,
        caller: (FileOwner, u32),
        size: u32,
        reply: Reply,
    ) {
        self.start_request(reply, async move |s, reply| {
            let work = Box::pin(s.run_subtree_call(inode, call, caller));
            let value = match ebb_client::run_interruptible(work).await {
                Ok(done) => Ok(encode_to_fit(done)),
                // After ESTALE, the kernel looks the path up again.
                Err(e) if [libc::EINTR, libc::ESTALE].contains(&e.errno()) => Err(e),
                Err(ClientError::Fs(e)) => Ok(encode(Err(e))),
                Err(e) => Ok(encode(Err(FsError::Io(e.to_string())))),
            };
            reply_with_value_or_size("getxattr", value, size, reply);
        });
    }

    async fn run_subtree_call(
        self: &Arc<Self>,
        inode: InodeId,
        call: SubtreeCall,
        (ids, thread): (FileOwner, u32),
    ) -> Result<AdminReply> {
        if self.fs.cluster().is_synthetic_ancestor(inode) {
            let why = "it is above the volumes of the mount's token: name one of them";
            return Err(FsError::Invalid(why.into()).into());
        }
        let credentials = POLLING_THREADS.run(move || Credentials::of_thread(thread, ids)).await;
        let mut user = credentials.flatten().unwrap_or(Credentials::of_request(ids)).to_user();
        user.ignores_modes |= self.config.noperm || ids.uid == 0;
        user.mount_root = self.fuse_nodes.inode_of(ROOT_NODE_ID);
        let subtree = self.fs.subtree(String::new(), inode, Some(user.clone()));
        if call == SubtreeCall::WarmProgress {
            return subtree.send(call).await;
        }
        let permit = self.subtree_call_permits.of_user(ids.uid, &call).acquire_owned().await;
        // The work goes on at the leader if its caller is gone, so a task holds the permit.
        if call == SubtreeCall::Warm {
            let warming = Warming::begin(&[subtree]).await?;
            self.runtime.spawn(async move { (wait_for_end(warming).await, permit).0 });
            return Ok(AdminReply::Done);
        }
        let sent = match call {
            SubtreeCall::Flush { .. } => SubtreeCall::Flush { wait: true },
            _ => call.clone(),
        };
        let work = self.runtime.spawn(async move { (subtree.send(sent).await, permit).0 });
        if call == (SubtreeCall::Flush { wait: false }) {
            return Ok(AdminReply::Flushed(FlushReport::default()));
        }
        match work.await.map_err(|e| FsError::Io(e.to_string()))?? {
            AdminReply::Flushed(report) => {
                Ok(AdminReply::Flushed(self.hide_names(report, &user).await))
            }
            reply => Ok(reply),
        }
    }

    /// Takes out of a report its counts, and each name that the user may not see.
    async fn hide_names(&self, whole: FlushReport, user: &MountUser) -> FlushReport {
        let mut report = FlushReport {
            dirty_inode_count: whole.dirty_inode_count.min(1),
            failed_paths_and_reasons: whole.failed_paths_and_reasons,
            ..FlushReport::default()
        };
        if user.ignores_modes && self.config.subdirectory.is_none() {
            return report;
        }
        for (path, why) in &mut report.failed_paths_and_reasons {
            let is_visible = self.may_see(path, user).await == Some(true);
            // A reason may name another file, for which this one waits.
            if !is_visible || why.replace(path.trim_start_matches('/'), "").contains('/') {
                *why = "an operator's `ebb status` says why".into();
            }
            if !is_visible {
                *path = "a file that you may not see".into();
            }
        }
        report.failed_paths_and_reasons.sort();
        report.failed_paths_and_reasons.dedup();
        report
    }

    /// Whether `path` is in the mount, and the user may list each directory on the way to it.
    async fn may_see(&self, path: &str, user: &MountUser) -> Option<bool> {
        let root = components(self.config.subdirectory.as_deref().unwrap_or("").as_bytes()).ok()?;
        let names = components(path.as_bytes()).ok()?;
        let (_, dirs) = names.strip_prefix(&root[..])?.split_last()?;
        let mut dir = self.fs.getattr(user.mount_root).await.ok()?;
        for name in dirs {
            if !user.may_read(&dir) {
                return Some(false);
            }
            dir = self.fs.lookup(dir.inode, name).await.ok()?;
        }
        Some(user.may_read(&dir))
    }
}

async fn wait_for_end(mut warming: Warming) {
    let [mut pause, longest] = WARM_POLL_INTERVALS;
    while warming.progress().await.is_ok_and(|progress| !progress.is_done) {
        tokio::time::sleep(pause).await;
        pause = longest.min(pause * 2);
    }
}

fn encode(reply: std::result::Result<AdminReply, FsError>) -> Vec<u8> {
    codec::encode(&Response::Admin(reply), ProtocolVersion::NEWEST)
}

/// Encodes a reply. Shortens its list until it fits into an attribute.
fn encode_to_fit(mut reply: AdminReply) -> Vec<u8> {
    loop {
        let value = encode(Ok(reply.clone()));
        match &mut reply {
            _ if value.len() <= XATTR_BYTES_MAX => return value,
            AdminReply::Totals(page) => page.truncate(page.entries.len() / 2),
            AdminReply::Flushed(report) if report.failed_paths_and_reasons.len() > 1 => {
                report.failed_paths_and_reasons.pop();
            }
            _ => return value,
        }
    }
}
