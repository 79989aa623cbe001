//! Answers CREATE, which may find a file that another client has just given that name.
//!
//! The kernel takes each file in such a reply for a new one, and skips the checks of an open. So
//! the mount hands out an existing file only if these checks would certainly pass. Otherwise it
//! refuses the call as stale, and the kernel repeats it as an ordinary open
//! (docs/change/PROTOCOL.md, R72).

use crate::connection::Reply;
use crate::convert::{is_append_mode, parse_open_flags};
use crate::file_nodes::FileNodes;
use crate::shim::MountState;
use crate::stale::was_begun_before_takeover;
use crate::truncates::UnansweredTruncate;
use ebb_client::{Attr, ClientError, FileKind, FileOwner, InodeId, OpenFlags, OpenResult, Result};
use std::sync::Arc;

/// An open(2) with O_CREAT of a name that the kernel hasn't found.
pub(crate) struct CreateCall {
    pub(crate) dir: InodeId,
    pub(crate) name: Vec<u8>,
    pub(crate) mode: u32,
    /// The flags of open(2).
    pub(crate) flags: i32,
    pub(crate) caller: FileOwner,
    pub(crate) thread: u32,
    pub(crate) clears_setid_bits: bool,
}

/// Whether a file's `mode` certainly allows an open with `flags`. A request has neither the
/// caller's other groups nor its capabilities.
fn mode_allows(mode: u32, owner: FileOwner, caller: FileOwner, flags: i32) -> bool {
    let reads = flags & libc::O_ACCMODE != libc::O_WRONLY;
    let writes = flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY;
    let wanted = if reads { libc::S_IROTH } else { 0 } | if writes { libc::S_IWOTH } else { 0 };
    let granted = match (caller.uid == owner.uid, caller.gid == owner.gid) {
        (true, _) => mode >> 6,
        (false, true) => mode >> 3,
        (false, false) => (mode >> 3) & mode,
    };
    granted & wanted == wanted
}

impl MountState {
    pub(crate) async fn create(self: &Arc<Self>, call: CreateCall, reply: Reply) {
        let CreateCall { dir, ref name, mode, flags, caller, thread, clears_setid_bits } = call;
        if is_append_mode(flags) {
            self.fs.expect_log_in(dir);
        }
        let is_begun = was_begun_before_takeover();
        let open = OpenFlags { truncate: false, ..parse_open_flags(flags) };
        let mut truncate = None;
        let made = self.fs.create(dir, name, mode, caller, open).await;
        let made = match self.fs.enoent_if_dir_removed(&[dir], made).await {
            Ok(file) if !file.created => {
                Box::pin(self.admit_found_file(&call, file, is_begun, &mut truncate)).await
            }
            // Only the kernel can follow a symbolic link, or open a pipe.
            Err(e) if e.errno() == libc::EINVAL => match self.fs.lookup(dir, name).await {
                Ok(found) if found.kind != FileKind::File => Err(ClientError::Stale),
                _ => Err(e),
            },
            made => made,
        };
        let made = self.clear_setid_bits_after_open(made, clears_setid_bits).await;
        self.reply_with_created_file("create", Some((dir, name)), made, flags, thread, reply).await;
    }

    /// Checks and truncates an existing file that `call` has opened. A failure closes it.
    /// `is_begun`: the previous server process had begun the call. Keep `truncate` until the reply.
    async fn admit_found_file(
        &self,
        call: &CreateCall,
        file: OpenResult,
        is_begun: bool,
        truncate: &mut Option<UnansweredTruncate>,
    ) -> Result<OpenResult> {
        let open = parse_open_flags(call.flags);
        let node = self.file_nodes.current_node(&file.attr);
        *truncate = open.truncate.then(|| self.truncates.begin(node, call.thread));
        let is_busy = open.truncate && !is_begun && self.kernel_cache.open_files.is_running(node);
        if is_busy || !self.is_open_permitted(call, &file.attr).await {
            self.close_file_if_reply_rejected(false, node, file.handle).await;
            // The kernel repeats a call only once, so the repeat must find no frozen node (R276).
            self.decide(&file.attr, FileNodes::pause);
            return Err(self.force_relookup_with_estale(file.attr.inode, call.thread));
        }
        if open.truncate { self.fs.truncate_found_file(file).await } else { Ok(file) }
    }

    /// Whether owners and modes certainly let `call` open the existing `file`.
    async fn is_open_permitted(&self, call: &CreateCall, file: &Attr) -> bool {
        if self.ignores_modes {
            return true;
        }
        let owner = FileOwner { uid: file.uid, gid: file.gid };
        // O_NOATIME is only for the owner. So is O_CREAT in a sticky directory, if the sysctl
        // `fs.protected_regular` is set.
        mode_allows(file.mode, owner, call.caller, call.flags)
            && (owner.uid == call.caller.uid
                || call.flags & libc::O_NOATIME == 0
                    && self.fs.getattr(call.dir).await.is_ok_and(|a| a.mode & libc::S_ISVTX == 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use libc::{O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

    #[test]
    fn a_mode_allows_an_open_only_if_it_does_for_any_other_groups() {
        let owner = FileOwner { uid: 1, gid: 1 };
        let [member, other] = [1, 2].map(|gid| FileOwner { uid: 2, gid });
        for (mode, caller, flags, is_allowed) in [
            (0o600, owner, O_RDWR | O_TRUNC, true),
            (0o466, owner, O_WRONLY, false),
            (0o444, owner, O_RDONLY | O_TRUNC, false),
            (0o200, owner, O_WRONLY, true),
            (0o200, owner, O_RDWR, false),
            (0o660, member, O_RDWR, true),
            (0o606, member, O_RDONLY, false),
            (0o660, other, O_RDONLY, false),
            (0o606, other, O_RDONLY, false),
            (0o644, other, O_RDONLY, true),
            (0o644, other, O_RDONLY | O_TRUNC, false),
            (0o666, other, O_RDWR, true),
        ] {
            assert_eq!(mode_allows(mode, owner, caller, flags), is_allowed, "{mode:o} {flags:o}");
        }
    }
}
