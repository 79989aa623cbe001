//! Answers the kernel's writes: those of programs, and the writeback of mapped pages.

use crate::kernel::connection::Reply;
use crate::kernel::convert::is_append_mode;
use crate::kernel::meter::RequestKind;
use crate::kernel::{ReadWriteArgs, ReplyBody};
use crate::requests::state::MountState;
use crate::view::pages::Pages;
use crate::view::pages::events::{Ask, CallKind, KernelOpen};
use crate::view::table::{Call, caller_of};
use bytes::Bytes;
use ebb_client::{InodeId, Result};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

impl ReadWriteArgs {
    /// The writeback of a mapping's pages must go to the given offset, even if the file is open
    /// with O_APPEND.
    fn is_append(&self) -> bool {
        is_append_mode(self.open_flags) && !self.is_mmap_writeback
    }

    fn is_direct(&self) -> bool {
        self.bypasses_page_cache && !self.is_mmap_writeback
    }

    /// What to ask before the reply, if the write has landed at the offset `at`.
    fn ask(&self, at: u64) -> Ask {
        Ask::Write { kernel_end: self.range().end, landed: at..at + u64::from(self.size_bytes) }
    }
}

impl MountState {
    /// Handles a FUSE write: copies the data into the client's write buffer.
    ///
    /// For an O_SYNC write, the kernel usually sends a separate FSYNC. In the cases where the
    /// kernel doesn't, this function syncs the file before it replies.
    ///
    /// For an append, `io.offset` is the file size that the kernel knows, which may be out of date.
    pub(crate) fn write(
        self: &Arc<Self>,
        node: u64,
        io: ReadWriteArgs,
        data: &[u8],
        thread: u32,
        reply: Reply,
    ) {
        let timer = self.request_meter.begin_request(RequestKind::Write);
        self.files.with_nodes(InodeId::from_st_ino(node), None, |nodes, _| nodes.record_write());
        let correct = |pages: &mut Pages, _| {
            (pages.apply_overwrites(io.offset, data), pages.faulted_zeros_in(io.range()))
        };
        let writeback = io.is_mmap_writeback.then(|| self.files.with_pages(node, correct));
        let (data, left_out) = writeback.flatten().unwrap_or((Cow::Borrowed(data), None));
        let data = &*data;
        let call = self.begin_write(node, &io, thread);
        let clears_setid_bits =
            io.clears_setid_bits && self.fs.has_setid_bits(io.file_handle).unwrap_or(false);
        // The kernel does this only for a write through its page cache.
        let clears_capability = io.is_direct() && self.fs.may_have_capability(io.file_handle);
        let copy = || match io.is_append() {
            _ if clears_setid_bits || clears_capability || io.needs_sync_before_reply() => Ok(None),
            _ if left_out.is_some() => Ok(None),
            true => {
                Ok(self.fs.try_append(io.file_handle, data)?.map(|a| (a.offset, a.unsent_segments)))
            }
            false => Ok(self
                .fs
                .try_write(io.file_handle, io.offset, data)?
                .map(|unsent| (io.offset, unsent))),
        };
        let copied = match Arc::clone(&reply.syscall).call_as_current_syscall(copy) {
            Ok(copied) => copied,
            Err(e) => {
                reply.log_and_send_error("write", &e);
                return self.request_meter.end_request(timer);
            }
        };
        // `_unsent` starts sending the buffered bytes to the data nodes when it is dropped. That
        // happens after the kernel has got its reply, so that the program doesn't wait for it.
        let (copied_at, _unsent) = copied.unzip();
        // Fast path: the client's write buffer had space, the write needs neither a sync nor the
        // clearing of set-ID bits, and no page is out of date. This thread replies, without a task.
        if let Some(at) = copied_at.filter(|at| !self.overwrites_pages(node, &io, *at)) {
            if call.try_ask(io.ask(at)).is_some() {
                reply.try_send_ok(&ReplyBody::from_byte_count(io.size_bytes));
                return self.request_meter.end_request(timer);
            }
            return self.continue_request_async(timer, reply, async move |_, reply| {
                call.verdict().await;
                reply.try_send_ok(&ReplyBody::from_byte_count(io.size_bytes));
            });
        }
        let data = Bytes::copy_from_slice(data);
        self.continue_request_async(timer, reply, async move |s, reply| {
            let _memory = s.fs.count_buffer_memory(data.len());
            let inode = InodeId::from_st_ino(node);
            let written = async {
                if clears_setid_bits {
                    s.fs.clear_setid_bits(s.fs.getattr(inode).await?).await?;
                }
                if clears_capability {
                    s.fs.clear_capability(io.file_handle).await?;
                }
                let at = match copied_at {
                    Some(at) => at,
                    None if io.is_append() => {
                        s.fs.append_returning_offset(io.file_handle, &data).await?
                    }
                    None => s.write_around(&io, &data, left_out).await.map(|()| io.offset)?,
                };
                if s.overwrites_pages(node, &io, at) {
                    s.overwrite_pages(&call, &io, data).await?;
                }
                if io.needs_sync_before_reply() {
                    s.fs.fsync(io.file_handle).await?;
                }
                call.ask(io.ask(at)).await;
                Ok(ReplyBody::from_byte_count(io.size_bytes))
            };
            reply.send_result("write", written.await);
            drop(call);
            if clears_setid_bits {
                s.kernel_cache.invalidate_attrs(inode);
            }
        });
    }

    /// Writes `data`, except for the range `left_out` of the file.
    async fn write_around(
        &self,
        io: &ReadWriteArgs,
        data: &[u8],
        left_out: Option<Range<u64>>,
    ) -> Result<()> {
        let Range { start, end } = left_out.unwrap_or(io.range().end..io.range().end);
        let index = |offset| (offset - io.offset) as usize;
        self.fs.write(io.file_handle, io.offset, &data[..index(start)]).await?;
        if end < io.range().end {
            self.fs.write(io.file_handle, end, &data[index(end)..]).await?;
        }
        Ok(())
    }

    fn begin_write(&self, node: u64, io: &ReadWriteArgs, thread: u32) -> Call {
        let caller = caller_of(thread, Some(io.file_handle));
        if io.is_mmap_writeback {
            Call::unrecorded(node)
        } else if io.is_direct() {
            let open = KernelOpen::new(io.open_flags, true);
            self.files.with_pages(node, |pages, _| pages.correct_open(io.file_handle, open));
            self.files.begin(node, CallKind::DirectWrite, caller)
        } else {
            self.files.begin(node, CallKind::CachedWrite(io.range().end), caller)
        }
    }

    /// Whether a write that the client has buffered at the offset `at` has replaced bytes past the
    /// page cache, which programs may have in pages. An open after this check reads the new bytes.
    fn overwrites_pages(&self, node: u64, io: &ReadWriteArgs, at: u64) -> bool {
        io.is_direct() && !io.is_append() && self.files.is(node, |pages| pages.is_in_use_at(at))
    }

    /// Brings the pages of such a write up to date.
    ///
    /// The kernel has dropped them before it sent the write, but another open may have read them
    /// again. A mapping's writeback of such a page must not undo the write. So later writebacks get
    /// the new bytes, and earlier ones end before a second write. That write has all bytes, because
    /// an open with O_TRUNC may come before it.
    async fn overwrite_pages(&self, call: &Call, io: &ReadWriteArgs, data: Bytes) -> Result<()> {
        call.with_pages(|pages, id, _| pages.record_overwrite(id, io.offset, data.clone()));
        call.ask(Ask::DropPages(io.range())).await;
        self.fs.write(io.file_handle, io.offset, &data).await?;
        call.ask(Ask::DropPages(io.range())).await;
        Ok(())
    }
}
