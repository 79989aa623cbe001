//! Makes the sticky bit hold between mounts (docs/change/PROTOCOL.md, R293).
//!
//! The kernel checks the owner of the file that it has found under a name. Another mount may give
//! that name to another user's file before the call arrives. So the leader checks again.

use crate::kernel::credentials::Credentials;
use crate::kernel::threads::POLLING_THREADS;
use crate::requests::state::MountState;
use ebb_client::{FileOwner, InodeId};

impl MountState {
    /// Returns the caller's uid if one of `dirs` is sticky, and the caller may change only its own
    /// names there.
    pub(crate) async fn uid_bound_by_sticky_bit(
        &self,
        dirs: &[InodeId],
        caller: FileOwner,
        thread: u32,
    ) -> Option<u32> {
        if caller.uid == 0 || self.config.noperm {
            return None;
        }
        for dir in dirs {
            let dir = self.fs.getattr(*dir).await;
            if dir.is_ok_and(|dir| dir.mode & libc::S_ISVTX != 0 && dir.uid != caller.uid) {
                let credentials =
                    POLLING_THREADS.run(move || Credentials::of_thread(thread, caller));
                let is_exempt = credentials.await.flatten().is_some_and(|c| c.overrides_owners());
                return (!is_exempt).then_some(caller.uid);
            }
        }
        None
    }
}
