//! The option `passthrough`: the kernel reads a file that the local cache has whole, without
//! requests (docs/change/PROTOCOL.md, R276 and R277).
//!
//! An open for reading asks the client library for the cache's file, and `backing.rs` registers
//! it. `file_nodes.rs` decides whether the open is frozen, ordinary or refused. The journal has
//! each decision before the kernel learns of it.

use crate::requests::state::MountState;
use crate::view::file_nodes::{FileNodes, NewOpen, Refused};
use crate::view::table::KernelFiles;
use ebb_client::{Attr, ClientError, FileHandle, InodeId, OpenResult, Result};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::io;
use std::os::fd::AsFd;
use std::time::Instant;

fn describe_failure(e: &io::Error) -> String {
    match e.raw_os_error() {
        Some(libc::ENOTTY | libc::EOPNOTSUPP) => "it needs Linux 6.9 with FUSE_PASSTHROUGH".into(),
        Some(libc::EPERM) => "it needs CAP_SYS_ADMIN, and a mount made with the option".into(),
        _ => e.to_string(),
    }
}

/// While this exists, the file of a node isn't frozen.
pub(crate) struct Reservation<'a>(&'a KernelFiles, u64);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let Self(table, node) = *self;
        table.with_nodes(InodeId::from_st_ino(node), None, |nodes, _| nodes.end_reservation(node));
    }
}

impl MountState {
    /// Finds out at the start whether passthrough works, and closes the backing ids that earlier
    /// server processes have left.
    pub(crate) async fn probe_passthrough(&self) {
        let mut id = None;
        if self.config.passthrough {
            let probe = async {
                let file = memfd_create("ebb-probe", MFdFlags::MFD_CLOEXEC)?;
                self.backing_ids.register(file.as_fd()).await
            };
            id = self.report_failure(probe.await);
        }
        self.backing_ids.close(id).await;
    }

    fn report_failure(&self, registered: io::Result<u32>) -> Option<u32> {
        let meter = &self.request_meter;
        registered.inspect_err(|e| meter.passthrough().report_problem(describe_failure(e))).ok()
    }

    /// Makes a decision that may lead to a change of the file through another node than before.
    /// `None`: no file changes its node.
    pub(crate) fn decide<T>(
        &self,
        a: &Attr,
        f: impl FnOnce(&mut FileNodes, Instant) -> T,
    ) -> Option<T> {
        let decide = |nodes: &mut FileNodes, now| (f(nodes, now), nodes.current_node(a, now));
        let (decision, current) = self.files.with_nodes(a.inode, Some(a), decide)?;
        // Only the node with the inode's number has cached attributes, and may still have a name.
        if current != a.inode.to_st_ino() {
            self.kernel_cache.invalidate_attrs(a.inode);
        }
        Some(decision)
    }

    fn count_refusal(&self, _: Refused) -> ClientError {
        self.request_meter.passthrough().refusals += 1;
        ClientError::Stale
    }

    /// Returns `a`, or ESTALE if `node` is frozen with other bytes.
    pub(crate) fn check_frozen_node(&self, node: u64, a: Attr) -> Result<Attr> {
        let checked = self.files.with_nodes(a.inode, None, |nodes, now| nodes.check(node, &a, now));
        checked.transpose().map_err(|refused| self.count_refusal(refused))?;
        Ok(a)
    }

    /// Fails with ESTALE if `node` is frozen, and its file has changed.
    pub(crate) async fn refuse_if_outdated(&self, node: u64) -> Result<()> {
        if self.files.is_frozen(node) {
            let attr = Box::pin(self.fs.getattr(InodeId::from_st_ino(node))).await?;
            self.check_frozen_node(node, attr)?;
        }
        Ok(())
    }

    /// See [`FileNodes::check_lock`].
    pub(crate) fn check_frozen_lock(&self, node: u64, a: &Attr) -> Result<()> {
        let checked =
            self.files.with_nodes(a.inode, None, |nodes, now| nodes.check_lock(node, a, now));
        checked.unwrap_or(Ok(())).map_err(|refused| self.count_refusal(refused))
    }

    /// Admits an open for writing or a truncate, before it has any effect. The only error is
    /// ESTALE.
    pub(crate) fn reserve_node(
        &self,
        node: u64,
        is_repeat: bool,
        a: &Attr,
    ) -> Result<Reservation<'_>> {
        let reserved = self.decide(a, |nodes, now| nodes.reserve(node, is_repeat, a, now));
        reserved.transpose().map_err(|refused| self.count_refusal(refused))?;
        Ok(Reservation(&self.files, node))
    }

    /// Records the open of a CREATE, and returns the node for its reply.
    pub(crate) fn admit_created_file(&self, file: &OpenResult) -> u64 {
        self.decide(&file.attr, |nodes, now| nodes.create(file.handle, &file.attr, now))
            .unwrap_or_else(|| self.files.current_node(&file.attr))
    }

    /// Decides an open of a file with the attributes `a`. Returns the backing id if the open is
    /// frozen. The only error is ESTALE.
    pub(crate) async fn admit_open(&self, open: NewOpen, a: &Attr) -> Result<Option<u32>> {
        let may_freeze = |nodes: &mut FileNodes, now| nodes.may_freeze(open.node, now);
        let mut offer = None;
        if self.config.passthrough
            && open.only_reads
            && a.size >= ebb_client::WHOLE_FILE_BYTES_MIN
            && self.files.with_nodes(a.inode, Some(a), may_freeze) == Some(true)
        {
            offer = Box::pin(self.register_whole_file(open.handle, a)).await;
        }
        let Some(decision) = self.decide(a, |nodes, now| nodes.open(open, a, offer, now)) else {
            let is_current = open.node == self.files.current_node(a);
            return if is_current || open.is_repeat { Ok(None) } else { Err(ClientError::Stale) };
        };
        if offer.is_some() && decision != Ok(offer) {
            self.backing_ids.close(offer).await;
        }
        let backing_id = decision.map_err(|refused| self.count_refusal(refused))?;
        if backing_id.is_some() {
            self.request_meter.passthrough().frozen_opens += 1;
            // The kernel may have got its size before the version of this open.
            self.kernel_cache.invalidate_attrs(a.inode);
        }
        Ok(backing_id)
    }

    /// Returns a new backing id with the bytes of the version `a`, if the local cache has them.
    async fn register_whole_file(&self, handle: FileHandle, a: &Attr) -> Option<u32> {
        // The next server process must learn of the open.
        if self.mount_journal.0.as_ref().is_some_and(|journal| journal.is_read_only()) {
            return None;
        }
        let file = self.fs.whole_file(handle).await?;
        // The file has had that version before the call above, and after it.
        let version = |a: &Attr| (a.object_lineage, a.etag, a.content_id);
        self.fs.getattr(a.inode).await.ok().filter(|after| version(after) == version(a))?;
        let register = async {
            // The kernel opens the backing file with the program's flags, or fails with EIO.
            fcntl(&file, FcntlArg::F_SETFL(OFlag::O_DIRECT))
                .map_err(|_| io::Error::other("cache_dir lacks O_DIRECT; choose another"))?;
            self.backing_ids.register(file.as_fd()).await
        };
        self.report_failure(register.await)
    }
}
