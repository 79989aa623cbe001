//! Answers the kernel's reads.

use crate::kernel::ReadWriteArgs;
use crate::kernel::connection::Reply;
use crate::kernel::meter::RequestKind;
use crate::kernel::threads::POLLING_THREADS;
use crate::requests::preloads::{is_mmapped_by_thread, may_start_preload};
use crate::requests::state::MountState;
use crate::view::pages::Pages;
use crate::view::pages::events::{Ask, CallKind, Verdict};
use crate::view::table::{Call, STARVED_THREAD_TIMEOUT, caller_of};
use bytes::Bytes;
use ebb_client::{InodeId, Result};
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
        let needs_size = move |length| {
            io.is_for_program && io.bypasses_page_cache && length < io.size_bytes as usize
        };
        // Fast path: a FUSE thread answers a hit of the local cache without a future. A file that
        // is whole there needs no preload.
        if tokio::task::try_id().is_none()
            && let Some(bytes) = self.fs.try_read_local_cache(
                io.file_handle,
                io.offset,
                io.size_bytes.into(),
                may_start_preload(&io),
            )
            && !needs_size(bytes.len())
            && try_answer(&call, &io, bytes.len())
        {
            reply.try_send_ok(&bytes);
            return self.request_meter.end_request(timer);
        }
        self.continue_request_async(timer, reply, async move |s, reply| {
            loop {
                let bytes = match s.read_file(node, io, thread).await {
                    Ok(bytes) if needs_size(bytes.len()) => {
                        let read = Box::pin(s.read_to_current_end(node, io, bytes)).await;
                        return reply.send_result("read", read);
                    }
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

    /// Repeats a read that has brought only `bytes`, if another client has made the file longer.
    async fn read_to_current_end(
        &self,
        node: u64,
        io: ReadWriteArgs,
        bytes: Bytes,
    ) -> Result<Bytes> {
        let attr = self.fs.getattr(InodeId::from_st_ino(node)).await?;
        match attr.size > io.offset + bytes.len() as u64 {
            true => self.fs.read(io.file_handle, io.offset, io.size_bytes.into()).await,
            false => Ok(bytes),
        }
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
