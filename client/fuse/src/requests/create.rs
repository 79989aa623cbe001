//! Answers CREATE, which may find a file that another client has just given that name.
//!
//! The kernel takes each file in such a reply for a new one, and skips the checks of an open. So
//! the mount hands out an existing file only if these checks would certainly pass. Otherwise it
//! refuses the call as stale, and the kernel repeats it as an ordinary open
//! (docs/change/PROTOCOL.md, R72).

use crate::kernel::connection::Reply;
use crate::kernel::convert::{is_append_mode, parse_open_flags};
use crate::kernel::credentials::Credentials;
use crate::kernel::threads::POLLING_THREADS;
use crate::requests::answer::OpenCall;
use crate::requests::stale::was_begun_before_takeover;
use crate::requests::state::MountState;
use crate::view::file_nodes::FileNodes;
use crate::view::pages::Pages;
use crate::view::pages::events::CallKind;
use crate::view::table::{Call, caller_of};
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

/// Whether this machine may refuse O_CREAT on another user's file in a sticky directory.
fn protects_regular_files() -> bool {
    !std::fs::read("/proc/sys/fs/protected_regular").is_ok_and(|level| level == b"0\n")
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
        let open = OpenCall { flags, thread, truncate };
        self.reply_with_created_file(Some((dir, name)), made, open, reply).await;
    }

    /// Checks and truncates an existing file that `call` has opened. A failure closes it.
    /// `is_begun`: the previous server process had begun the call. `truncate` gets its call.
    async fn admit_found_file(
        &self,
        call: &CreateCall,
        file: OpenResult,
        is_begun: bool,
        truncate: &mut Option<Call>,
    ) -> Result<OpenResult> {
        let open = parse_open_flags(call.flags);
        let node = self.files.current_node(&file.attr);
        *truncate = open
            .truncate
            .then(|| self.files.begin(node, CallKind::Truncate, caller_of(call.thread, None)));
        let is_busy = open.truncate && !is_begun && self.files.is(node, Pages::is_running);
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
        if self.config.noperm {
            return true;
        }
        let CreateCall { dir, flags, caller, thread, .. } = *call;
        let owner = FileOwner { uid: file.uid, gid: file.gid };
        let may_open = |credentials: Credentials| credentials.may_open(file.mode, owner, flags);
        if !may_open(Credentials::of_request(caller)) {
            let credentials = POLLING_THREADS.run(move || Credentials::of_thread(thread, caller));
            if !credentials.await.flatten().is_some_and(may_open) {
                return false;
            }
        }
        if owner.uid == caller.uid {
            return true;
        }
        let is_not_sticky = |dir: Attr| dir.mode & libc::S_ISVTX == 0;
        // O_NOATIME is only for the owner.
        flags & libc::O_NOATIME == 0
            && (!protects_regular_files() || self.fs.getattr(dir).await.is_ok_and(is_not_sticky))
    }
}
