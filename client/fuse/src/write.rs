//! Answers the kernel's writes: those of programs, and the writeback of mapped pages.

use crate::connection::Reply;
use crate::convert::is_append_mode;
use crate::kernel::{ReadWriteArgs, ReplyBody};
use crate::open_files::KernelOpen;
use crate::shim::MountState;
use crate::stats::RequestKind;
use bytes::Bytes;
use ebb_client::{InodeId, Result};
use std::sync::Arc;

impl ReadWriteArgs {
    /// The writeback of a mapping's pages must go to the given offset, even if the file is open
    /// with O_APPEND.
    pub(crate) fn is_append(&self) -> bool {
        is_append_mode(self.open_flags) && !self.is_mmap_writeback
    }

    pub(crate) fn is_direct(&self) -> bool {
        self.bypasses_page_cache && !self.is_mmap_writeback
    }

    pub(crate) fn end_offset(&self) -> u64 {
        self.offset.saturating_add(self.size_bytes.into())
    }
}

impl MountState {
    /// Handles a FUSE write: copies the data into the client's write buffer.
    ///
    /// For an O_SYNC write, the kernel usually sends a separate FSYNC. In the cases where the
    /// kernel doesn't, this function syncs the file before it replies.
    ///
    /// For an append, `io.offset` is the file size that the kernel knows, which may be out of date.
    pub(crate) fn write(self: &Arc<Self>, node: u64, io: ReadWriteArgs, data: &[u8], reply: Reply) {
        let call = self.request_meter.begin_request(RequestKind::Write);
        self.file_nodes.record_write(node);
        let files = &self.kernel_cache.open_files;
        let pages = io.is_mmap_writeback.then(|| files.apply_overwrites(node, io.offset, data));
        let data = pages.as_deref().unwrap_or(data);
        let former_size = if io.is_direct() {
            files.update_open(node, io.file_handle, KernelOpen::new(io.open_flags, true));
            u64::MAX
        } else {
            files.record_extension(node, io.offset.saturating_add(data.len() as u64))
        };
        let clears_setid_bits =
            io.clears_setid_bits && self.fs.has_setid_bits(io.file_handle).unwrap_or(false);
        // The kernel does this only for a write through its page cache.
        let clears_capability = io.is_direct() && self.fs.may_have_capability(io.file_handle);
        let copy = || match io.is_append() {
            _ if clears_setid_bits || clears_capability || io.needs_sync_before_reply() => Ok(None),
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
                files.lower_size(node, former_size);
                reply.log_and_send_error("write", &e);
                return self.request_meter.end_request(call);
            }
        };
        // `_unsent` starts sending the buffered bytes to the data nodes when it is dropped. That
        // happens after the kernel has got its reply, so that the program doesn't wait for it.
        let (copied_at, _unsent) = copied.unzip();
        // Fast path: the client's write buffer had space, the write needs neither a sync nor the
        // clearing of set-ID bits, and no page is out of date. This thread replies, without a task.
        if let Some(at) = copied_at
            && self.size_in_outdated_pages(node, &io, at).is_none()
            && (io.is_mmap_writeback
                || files.try_record_attr_change(node, io.end_offset()).is_some())
        {
            self.reply_to_write(node, &io, Ok(at), reply);
            return self.request_meter.end_request(call);
        }
        let data = Bytes::copy_from_slice(data);
        self.continue_request_async(call, reply, async move |s, reply| {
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
                    None => {
                        s.fs.write(io.file_handle, io.offset, &data).await.map(|()| io.offset)?
                    }
                };
                if let Some(old_size) = s.size_in_outdated_pages(node, &io, at) {
                    s.update_pages_after_direct_write(node, &io, (at, data), old_size).await?;
                }
                if io.needs_sync_before_reply() {
                    s.fs.fsync(io.file_handle).await?;
                }
                if !io.is_mmap_writeback {
                    s.prepare_kernel_for_write(node, &io, at + u64::from(io.size_bytes)).await;
                }
                Ok(at)
            };
            let written = written.await;
            if written.is_err() {
                s.kernel_cache.open_files.lower_size(node, former_size);
            }
            s.reply_to_write(node, &io, written, reply);
            if clears_setid_bits {
                s.kernel_cache.invalidate_attrs(inode);
            }
        });
    }

    /// Records a write that the client has buffered at the offset `at`. Returns the kernel's size
    /// of the file, if programs may use pages that lack this write.
    ///
    /// The order matters: an open that comes after this check reads the new bytes.
    fn size_in_outdated_pages(&self, node: u64, io: &ReadWriteArgs, at: u64) -> Option<u64> {
        let end = at + u64::from(io.size_bytes);
        io.is_direct().then(|| self.kernel_cache.open_files.record_direct_write(node, end))?
    }

    /// Replies to a write, which has landed at the offset `at`.
    fn reply_to_write(
        self: &Arc<Self>,
        node: u64,
        io: &ReadWriteArgs,
        at: Result<u64>,
        reply: Reply,
    ) {
        let was_elsewhere = at.as_ref().is_ok_and(|at| *at != io.offset);
        if at.is_ok() && !io.is_mmap_writeback {
            self.kernel_cache.open_files.record_attr_change(node, io.end_offset());
        }
        reply.send_result("write", at.map(|_| ReplyBody::from_byte_count(io.size_bytes)));
        if was_elsewhere && !self.kernel_cache.open_files.swap_page_drop_queued(node, true) {
            // The append has landed at another offset than the kernel assumed, so the kernel's size
            // and pages may be wrong. A task drops them, because that may wait for other requests.
            self.spawn_background_task(async move |s| s.kernel_cache.invalidate_pages(node).await);
        }
    }
}
