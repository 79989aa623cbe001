//! Turns the kernel's file locks into the library's, and ends waits for a lock at a signal.

use crate::shim::Shared;
use ebb_client::{FileHandle, InodeId, Lock, LockMode, Result};
use fuser::LockOwner;

/// The kernel's largest offset; it means the end of the file.
const OFFSET_MAX: u64 = i64::MAX as u64;

/// Converts a lock request of the kernel.
pub(crate) fn lock(owner: LockOwner, (start, end): (u64, u64), typ: i32, pid: u32) -> Option<Lock> {
    let mode = match typ {
        libc::F_RDLCK => LockMode::Shared,
        libc::F_WRLCK => LockMode::Exclusive,
        libc::F_UNLCK => LockMode::Unlock,
        _ => return None,
    };
    let end = if end >= OFFSET_MAX { u64::MAX } else { end };
    Some(Lock { owner: owner.0, start, end, mode, pid })
}

/// Whether a signal is pending for a thread that waits for a lock. The FUSE library doesn't pass on
/// the kernel's interrupts, so /proc is read.
fn has_signal(thread: u32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{thread}/status")) else {
        return false;
    };
    let mask = |name: &str| {
        let line = status.lines().find_map(|l| l.strip_prefix(name))?;
        u64::from_str_radix(line.trim_start_matches(':').trim(), 16).ok()
    };
    let of = |name| mask(name).unwrap_or(0);
    (of("SigPnd") | of("ShdPnd")) & !of("SigBlk") & !of("SigIgn") != 0
}

impl Shared {
    /// Closes a descriptor. That ends all locks of the process on the file, including those made
    /// through other descriptors.
    pub(crate) async fn close(&self, handle: FileHandle, owner: LockOwner) -> Result<()> {
        let flushed = self.fs.flush(handle).await;
        let unlocked = self.fs.unlock_all(handle, owner.0).await;
        // The kernel reports the last close of an open file only after this function has returned.
        if let Err(e) = self.fs.closing(handle).await {
            tracing::debug!(error = %e, "the metadata leader doesn't know of this close yet: a lock may be refused for a moment");
        }
        flushed.and(unlocked)
    }

    /// The lock that conflicts with `wanted`: start, end, kind and process, in the kernel's format.
    pub(crate) async fn in_the_way(
        &self,
        handle: FileHandle,
        wanted: Lock,
    ) -> Result<(u64, u64, i32, u32)> {
        Ok(match self.fs.locked(handle, wanted).await? {
            None => (wanted.start, wanted.end.min(OFFSET_MAX), libc::F_UNLCK, 0),
            Some(l) => {
                let kind = if l.exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
                (l.start, l.end.min(OFFSET_MAX), kind, l.pid)
            }
        })
    }

    /// Locks or unlocks. With a `waiter`, waits for the lock until this thread gets a signal.
    pub(crate) async fn lock(
        &self,
        inode: InodeId,
        handle: FileHandle,
        wanted: Lock,
        waiter: Option<u32>,
    ) -> Result<()> {
        let interrupted = || waiter.is_some_and(has_signal);
        let attr = self.fs.lock(handle, wanted, waiter.is_some(), interrupted).await?;
        if let Some(attr) = attr
            && !self.known.opened(&attr, false).keep_cache
        {
            // The previous owner of the lock may have written to the file.
            self.kernel.forget_pages(inode).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_to_the_end_has_none() {
        let asked = |range, typ| lock(LockOwner(3), range, typ, 4);
        let to_end = asked((7, OFFSET_MAX), libc::F_WRLCK).expect("a lock");
        assert_eq!((to_end.start, to_end.end), (7, u64::MAX));
        assert_eq!(asked((7, 9), libc::F_RDLCK).expect("a lock").end, 9);
        assert!(asked((7, 9), 77).is_none());
    }

    #[test]
    fn a_thread_without_signals_has_none_pending() {
        assert!(!has_signal(nix::unistd::gettid().as_raw() as u32));
        assert!(!has_signal(u32::MAX));
    }
}
