//! Answers the kernel's reads.

use crate::kernel::ReadWriteArgs;
use crate::kernel::connection::Reply;
use crate::kernel::meter::RequestKind;
use crate::kernel::threads::POLLING_THREADS;
use crate::requests::preloads::{is_mmapped_by_thread, may_start_preload};
use crate::requests::state::MountState;
use crate::view::pages::Pages;
use crate::view::pages::events::{Ask, CallKind, Caller, Verdict};
use crate::view::table::{Call, STARVED_THREAD_TIMEOUT, caller_of};
use ebb_client::{ClientError, FileHandle, InodeId, Result};
use std::sync::Arc;

/// Whether a read that has brought `length` bytes may be answered now.
fn try_answer(call: &Call, io: &ReadWriteArgs, length: usize) -> bool {
    let end = io.offset + length as u64;
    call.with_pages(|pages, id, now| pages.try_answer_read(id, io.range(), end, now)) != Some(false)
}

impl MountState {
    pub(crate) fn read(self: &Arc<Self>, node: u64, io: ReadWriteArgs, thread: u32, reply: Reply) {
        let timer = self.request_meter.begin_request(RequestKind::Read);
        // Some kernels fill a frozen node's own pages, as for posix_fadvise(3).
        if self.files.is_frozen(node) {
            return self.continue_request_async(timer, reply, async move |s, reply| {
                let read = s.fs.read(io.file_handle, io.offset, io.size_bytes.into()).await;
                reply.send_result("read", s.refuse_if_outdated(node).await.and(read));
            });
        }
        let caller = caller_of(thread, Some(io.file_handle));
        let call = match io.is_for_program {
            true => Call::unrecorded(node),
            false => self.files.begin(node, CallKind::Read(io.range()), caller),
        };
        // The kernel asks for the size before a read beyond it, but not for a direct open.
        let needs_size = io.is_for_program
            && io.bypasses_page_cache
            && self.files.is(node, |pages| pages.may_end_before(io.range().end));
        // Fast path: a FUSE thread answers a hit of the local cache without a future. A file that
        // is whole there needs no preload.
        if !needs_size
            && tokio::task::try_id().is_none()
            && let Some(bytes) = self.fs.try_read_local_cache(
                io.file_handle,
                io.offset,
                io.size_bytes.into(),
                may_start_preload(&io),
            )
            && try_answer(&call, &io, bytes.len())
        {
            reply.try_send_ok(&bytes);
            return self.request_meter.end_request(timer);
        }
        self.continue_request_async(timer, reply, async move |s, reply| {
            if needs_size && let Err(e) = Box::pin(s.refresh_size(node, io.file_handle)).await {
                return reply.log_and_send_error("read", &e);
            }
            loop {
                let bytes = match s.read_file(node, io, thread).await {
                    Ok(bytes) if !try_answer(&call, &io, bytes.len()) => bytes,
                    result => return reply.send_result("read", result),
                };
                let end = io.offset + bytes.len() as u64;
                let may_fail = Box::pin(s.may_read_fail(node, &io, end, thread)).await;
                match call.ask(Ask::Read { end, may_fail }).await {
                    Verdict::Go => return reply.send_result("read", Ok(bytes)),
                    Verdict::Refuse => return reply.send_errno(libc::EINTR),
                    Verdict::FetchAgain => {}
                }
            }
        });
    }

    /// Gives the client and the kernel the current size of the open `file`. A program may map or
    /// send the bytes that it has read, and the kernel's size limits that.
    async fn refresh_size(&self, node: u64, file: FileHandle) -> Result<()> {
        let attr = self.fs.getattr(InodeId::from_st_ino(node)).await?;
        if self.fs.is_s3_object_replaced(file, &attr) {
            return Err(ClientError::Stale);
        }
        let call = self.files.begin(node, CallKind::Other, Caller::default());
        call.ask(Ask::FollowSize(attr.size)).await;
        Ok(())
    }

    /// Whether a read that ends at `end` may be refused. A page fault that fails gives SIGBUS,
    /// which is right only beyond the file's end. A request for several pages is a readahead.
    async fn may_read_fail(&self, node: u64, io: &ReadWriteArgs, end: u64, thread: u32) -> bool {
        if end == io.offset || io.size_bytes as usize > rustix::param::page_size() {
            return true;
        } else if !self.files.is(node, |pages| pages.may_become_short(&io.range(), end)) {
            return false;
        }
        // A look at the mappings may wait for the page fault that has caused this read.
        let inode = InodeId::from_st_ino(node);
        let is_mapped = POLLING_THREADS.run(move || is_mmapped_by_thread(thread, inode));
        match tokio::time::timeout(STARVED_THREAD_TIMEOUT, is_mapped).await {
            Ok(Some(Some(is_mapped))) => !is_mapped,
            // The mount can't see the thread, as in a pod.
            Ok(Some(None)) => self.files.is(node, Pages::was_read_at_end),
            Ok(None) | Err(_) => false,
        }
    }
}
