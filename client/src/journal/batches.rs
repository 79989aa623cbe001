//! The journal's copy of the queued changes (docs/change/PROTOCOL.md, R132). Each batch has one
//! journal record, and an extent (a data area) to which its changes are appended. If this process
//! dies, the mount's next server process sends the batch again.

use crate::journal::call::SystemCall;
use crate::journal::file::{EXTENT_BYTES, Entry, Extent, Journal};
use crate::journal::saved::{Record, SavedBatch, SavedChange};
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::batch::{BATCH_BYTES_MAX, Batch, Change};
use std::io;
use std::sync::Arc;

const _: () = assert!(BATCH_BYTES_MAX <= EXTENT_BYTES);

/// The journal's copy of one batch of queued changes.
#[derive(Debug)]
pub(crate) struct JournaledBatch {
    pub(crate) saved: SavedBatch,
    record_and_extent: Arc<(Entry, Extent)>,
}

impl JournaledBatch {
    pub(crate) fn new(journal: &Arc<Journal>, batch: &Batch) -> Self {
        let (extent, &Batch { session, shard, number, .. }) = (journal.new_extent(true), batch);
        let saved = SavedBatch { session, shard, number, extent: extent.number, len: 0 };
        Self::of(saved, journal.add(&Record::Batch(saved)), extent)
    }

    pub(crate) fn of(saved: SavedBatch, entry: Entry, extent: Extent) -> Self {
        Self { saved, record_and_extent: Arc::new((entry, extent)) }
    }

    pub(crate) fn append(&mut self, change: &Change) {
        // The call's id is saved, so that a name is not made or removed again if the kernel repeats
        // the call.
        let call = change.name().and_then(|_| SystemCall::current());
        let saved = SavedChange { call: call.as_ref().map(|c| c.id()), change: change.clone() };
        let bytes = codec::encode(&saved);
        let framed = [&(bytes.len() as u32).to_le_bytes(), &bytes[..]].concat();
        self.record_and_extent.1.write(self.saved.len as usize, &framed);
        self.saved.len += framed.len() as u32;
        self.record_and_extent.0.write(&Record::Batch(self.saved));
        call.inspect(|call| self.keep_until_reply_to(call));
    }

    /// Keeps the batch in the journal until `call` has its reply.
    pub(crate) fn keep_until_reply_to(&self, call: &SystemCall) {
        call.keep_batch(Arc::clone(&self.record_and_extent));
    }

    /// Reads the batch back from the journal. Also returns, for each name that the batch creates or
    /// removes, the id of the system call and the inode.
    pub(crate) fn read(&self) -> io::Result<(Batch, Vec<(u64, InodeId)>)> {
        let SavedBatch { session, shard, number, len, .. } = self.saved;
        let (mut batch, mut calls) =
            (Batch { session, shard, number, ..Batch::default() }, Vec::new());
        let all = self.record_and_extent.1.read(len as usize)?;
        let mut rest = &all[..];
        while let Some((len, after)) = rest.split_first_chunk() {
            let split = after.split_at_checked(u32::from_le_bytes(*len) as usize);
            let (bytes, after) = split.ok_or(io::ErrorKind::UnexpectedEof)?;
            let SavedChange { call, change } = codec::decode(bytes).map_err(io::Error::other)?;
            calls.extend(call.map(|call| (call, change.inode)));
            batch.push(change);
            rest = after;
        }
        Ok((batch, calls))
    }
}
