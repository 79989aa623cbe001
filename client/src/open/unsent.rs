//! Answers calls on an *unsent* file from its write buffer (docs/change/PROTOCOL.md, R271).
//!
//! A file is unsent from its create in a delegated directory until a close or fsync finds bytes in
//! it ([`crate::open::queued_content`]), or until it needs a server. The leader has at most an
//! empty file, and the delegation keeps other clients away. So the buffer is the whole file, and
//! this client knows where the file ends:
//!
//! - A read needs no node: a byte that isn't in the buffer is zero.
//! - An append needs no append lock.
//! - A truncate cuts the buffer. A growth writes the new last byte, so that each other path, and
//!   the journal, carries the size as that of a write.
//!
//! After an append or a resize, the buffer is right only while no other client moves the file's
//! end. So the file's first handle comes with the append lock (`grant.rs`, `calls/takeover.rs`).

use crate::journal::call::check_interrupt_before_modifying_fs;
use crate::open::inode::OpenInode;
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the return of a delegation waits for the data nodes to acknowledge a file's appends.
/// After that, only the append lock keeps other writers from the file.
const RECALL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it then waits for the commit, which may be behind another directory's queued appends.
const RECALL_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A change of a file's size.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resize {
    /// A truncate to this many bytes.
    To(u64),
    /// A fallocate, which never shortens the file.
    AtLeast(u64),
}

impl OpenInode {
    /// Whether the file is unsent, and the client may still use the delegation that covers it. The
    /// caller must check `InodeState::can_queue_content` under the lock with which it acts.
    pub(crate) fn is_unsent_and_delegated(&self) -> bool {
        let is_unsent = self.state().place.is_unsent();
        let queue = self.fs_state.cluster.queue();
        is_unsent
            && queue.with_delegation_of(self.id, |all| Some(all.awaits_content(self.id)))
                == Some(true)
    }

    /// Resizes an unsent file. Returns `false`, and does nothing, if the leader must do that.
    pub(crate) fn try_resize_unsent(&self, resize: Resize) -> bool {
        self.is_unsent_and_delegated() && self.try_resize_buffer(resize)
    }

    /// Like [`Self::try_resize_unsent`], for a caller that has checked the delegation.
    pub(crate) fn try_resize_buffer(&self, resize: Resize) -> bool {
        let mut state = self.state();
        if !state.can_queue_content() {
            return false;
        }
        let size = match resize {
            Resize::AtLeast(size) if size <= state.size() => return true,
            Resize::To(size) | Resize::AtLeast(size) => size,
        };
        if size > STAGED_FILE_BYTES_MAX as u64
            || check_interrupt_before_modifying_fs().is_err()
            || !self.try_reserve_buffer(1)
        {
            return false;
        }
        let mut freed = 1 + state.buffer.truncate(size);
        if state.size() < size {
            freed -= state.buffer.write(size - 1, &[0], Instant::now());
        }
        self.release_buffer(freed);
        state.uncommitted.record_write();
        state.place.mark_unsent(size > 0);
        true
    }

    /// Reports the size that appends and resizes have given the file, before its directory's
    /// delegation is returned. The next client then sees a truncate that has returned.
    pub(crate) async fn commit_end_of_file(self: &Arc<Self>) {
        if self.state().place.append_lock().is_some()
            && tokio::time::timeout(RECALL_WRITE_TIMEOUT, self.drain_write_buffer()).await.is_ok()
        {
            // A commit that fails is repeated by the maintenance task, and by the close.
            let inode = Arc::clone(self);
            let commit = async move { inode.commit_size_and_attrs().await };
            let commit = self.fs_state.runtime.spawn(commit);
            let _ = tokio::time::timeout(RECALL_COMMIT_TIMEOUT, commit).await;
        }
    }
}
