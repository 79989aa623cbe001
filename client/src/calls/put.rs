//! Puts of whole files. The bytes of a small one travel with its name (docs/PROTOCOL.md, R142), and
//! in a delegated directory it only joins the queue (R143).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::connection::change::Sending;
use crate::connection::queue::IS_SENDER;
use crate::journal::saved::Purpose;
use crate::open::file::Owner;
use crate::open::shared::no_attr;
use crate::open::unnamed::Which;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::Body;
use ebb_metaplane_protocol::batch::{NewFile, Numbers, Queued, Taken};
use ebb_metaplane_protocol::op::Replace;
use ebb_metaplane_protocol::shards::of_inode;
use ebb_metaplane_protocol::{Attr, FsError, Op, OpReply};
use ebb_rpc::awake::Instant;
use std::time::Duration;

/// A batch leaves after this time, unless it is full or a call waits for it.
const GATHER: Duration = Duration::from_millis(5);
/// While a batch has no reply for longer, puts wait.
const UNANSWERED_MAX: Duration = Duration::from_millis(100);
/// After the metadata plane had no room for a body, files go to the nodes for this time.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// A put waits for so many batches at most. Then it sends a request of its own.
const WAITS_MAX: usize = 4;

/// The result of an attempt to add a file to the queue.
enum Joined {
    Yes(Attr),
    /// Not before the batch of this entry has ended.
    After(u64, NewFile),
    No(NewFile),
}

impl FileSystem {
    /// Creates a file of at most [`Body::BYTES_MAX`] bytes in one step, in the place of an existing
    /// one if `replace` allows it. Returns the file's attributes.
    ///
    /// With `wait`, the file is durable when this returns. Otherwise it may follow 5 ms later, if
    /// only this client adds names to the directory. Other clients that look for it wait. If this
    /// client dies first, neither the file nor any later change exists. If the file can't be made
    /// after all, each later change and sync fails with [`ClientError::PutLost`].
    #[boxed]
    pub async fn put_small(
        &self,
        (dir, name): (&Attr, &[u8]),
        (mode, Owner { uid, gid }): (u32, Owner),
        body: Vec<u8>,
        (replace, wait): (Replace, bool),
    ) -> Result<Attr> {
        if body.len() > Body::BYTES_MAX {
            return Err(FsError::TooLarge.into());
        }
        let (parent, name, mode, body) = (dir.inode, name.to_vec(), mode & 0o7777, Body(body));
        let mut file = NewFile { parent, name, mode, uid, gid, body };
        let cluster = &self.shared.cluster;
        // Earlier puts of large files come first. Their users get their errors.
        let _ = self.shared.publish_unnamed(Which::All).await;
        // A name that surely doesn't exist has no version.
        let waits = if wait || matches!(replace, Replace::Version(..)) { 0 } else { WAITS_MAX };
        let deadline = cluster.deadline();
        for _ in 0..waits {
            match self.join_queue(dir, file) {
                Joined::Yes(attr) => return Ok(attr),
                Joined::No(file) => return self.put_now(dir, file, replace).await,
                Joined::After(entry, back) => {
                    cluster.batches.wait_for(entry, deadline).await?;
                    file = back;
                }
            }
        }
        self.put_now(dir, file, replace).await
    }

    fn join_queue(&self, dir: &Attr, file: NewFile) -> Joined {
        let cluster = &self.shared.cluster;
        let lane = (cluster.session.current().1, of_inode(dir.inode, cluster.meta.shards()));
        // Under this lock the delegation is not returned.
        let mut unnamed = self.shared.unnamed.state();
        let is_held = |held: &crate::open::unnamed::Held| !held.recalled;
        let Some(unnamed) =
            unnamed.of(lane.0).filter(|u| u.held.get(&dir.inode).is_some_and(is_held))
        else {
            return Joined::No(file);
        };
        let mut state = cluster.batches.state();
        let full_until = state.full_until[usize::from(dir.in_job)];
        if state.failure.is_some() || full_until.is_some_and(|until| Instant::now() < until) {
            return Joined::No(file);
        }
        let is_stuck = state.sent.is_some_and(|sent| sent.elapsed() > UNANSWERED_MAX);
        let joined = if state.queue.has_room(lane) && !is_stuck {
            let now = crate::base::now();
            let Some(own) = self.claim(unnamed, dir.inode, &file.name, now) else {
                return Joined::No(file);
            };
            let attr = state.queue.push(lane, now, own.as_ref().unwrap_or(dir), file);
            Joined::Yes(attr.expect("the lane has a number"))
        } else {
            if state.sent.is_none() {
                state.queue.ask_for_numbers(lane);
            }
            Joined::After(state.queue.progress().1 + 1, file)
        };
        if !std::mem::replace(&mut state.has_sender, true) {
            self.shared.runtime.spawn(IS_SENDER.scope((), self.clone().send_batches()));
        } else if state.queue.is_full() {
            cluster.batches.is_due.notify_one();
        }
        joined
    }

    /// Puts a file with a request of its own.
    async fn put_now(&self, dir: &Attr, file: NewFile, replace: Replace) -> Result<Attr> {
        let (cluster, kind) = (&self.shared.cluster, usize::from(dir.in_job));
        let full_until = cluster.batches.state().full_until[kind];
        if full_until.is_none_or(|until| until <= Instant::now()) {
            match self.put_body(file.clone(), replace).await {
                Err(ClientError::Fs(FsError::TooLarge)) => {
                    cluster.batches.state().full_until[kind] = Some(Instant::now() + FULL_PAUSE);
                }
                result => return result,
            }
        }
        Box::pin(self.put_on_nodes(dir, &file, replace)).await
    }

    async fn put_body(&self, file: NewFile, replace: Replace) -> Result<Attr> {
        let (cluster, parent) = (&self.shared.cluster, file.parent);
        let sent = cluster.names.adds(parent, &file.name);
        let _ = self.publish_pending(Which::Name(parent, &file.name)).await;
        let (reply, epoch) =
            cluster.mutate(Op::Put { file, replace, delegate: true }, None).await?;
        let OpReply::Published(done) = reply else { return Err(no_attr()) };
        let shown = (done.parent.as_ref(), done.names_ms);
        self.shared.name_added((parent, epoch, sent), shown, done.delegation);
        if done.is_through {
            cluster.store(done.attr.inode).await?;
        }
        Ok(done.attr)
    }

    async fn put_on_nodes(&self, dir: &Attr, file: &NewFile, replace: Replace) -> Result<Attr> {
        let handle = self.begin_file(dir, &file.name).await?.handle;
        let named = async {
            self.write(handle, 0, &file.body.0).await?;
            let owner = (file.mode, Owner { uid: file.uid, gid: file.gid });
            self.name_file(handle, (dir.inode, &file.name), owner, (replace, true)).await
        };
        let named = named.await;
        // The file is committed, or the caller gets the error.
        let _ = self.release(handle).await;
        named
    }

    /// Sends batches until the queue is empty.
    async fn send_batches(self) {
        let batches = &self.shared.cluster.batches;
        let mut since = tokio::time::Instant::now();
        loop {
            let is_due = || {
                let state = batches.state();
                state.queue.is_full() || state.awaited > state.queue.progress().1
            };
            while !is_due()
                && tokio::time::timeout_at(since + GATHER, batches.is_due.notified()).await.is_ok()
            {
            }
            since = tokio::time::Instant::now();
            let taken = {
                let mut state = batches.state();
                let taken = state.queue.take();
                (state.has_sender, state.sent) =
                    (taken.is_some(), taken.as_ref().map(|_| Instant::now()));
                taken
            };
            let Some(taken) = taken else { return };
            let sent = self.send_batch(&taken).await;
            self.end_batch(&taken, sent);
        }
    }

    fn end_batch(&self, taken: &Taken, sent: Result<Option<Numbers>>) {
        let batches = &self.shared.cluster.batches;
        let mut state = batches.state();
        state.sent = None;
        state.queue.ended(taken, sent.as_ref().ok().cloned().flatten());
        if let Err(error) = sent {
            // No later file may exist without these.
            let mut files = taken.batch.files.len();
            while let Some(later) = state.queue.take() {
                files += later.batch.files.len();
                state.queue.ended(&later, None);
            }
            if files > 0 {
                tracing::warn!(files, %error, "new files may be lost");
                state.failure.get_or_insert(ClientError::PutLost(error.to_string()));
            }
        }
        drop(state);
        batches.ended.notify_waiters();
    }

    /// Returns the numbers of the reply. An error: files may be missing.
    async fn send_batch(&self, taken: &Taken) -> Result<Option<Numbers>> {
        let Taken { epoch, batch, .. } = taken;
        let (cluster, purpose) = (&self.shared.cluster, Purpose::Repeatable);
        let (same_session, deadline) = (Some(*epoch), cluster.deadline());
        let how = Sending { purpose, same_session, deadline, reason: None };
        let (op, sent) = (Op::Batch(batch.clone()), std::time::Instant::now());
        match cluster.send_change(&mut cluster.ticket(purpose), &op, how).await {
            Ok((OpReply::Batched(done), _)) => {
                for (dir, attr, names_ms) in &done.dirs {
                    self.shared.name_added((*dir, *epoch, sent), (attr.as_ref(), *names_ms), None);
                }
                Ok(Some(done.numbers))
            }
            Ok(_) => Err(no_attr()),
            Err(e) if is_refusal(&e) => self.put_singly(taken).await.map(|()| None),
            Err(e) => Err(e),
        }
    }

    /// Puts the files of a batch that was refused, or whose session had ended. Ends at the first
    /// error. No name is replaced, because another client may have put it only if it was absent.
    async fn put_singly(&self, taken: &Taken) -> Result<()> {
        for (Queued { file, .. }, in_job) in taken.batch.files.iter().zip(&taken.in_job) {
            let put = async {
                let dir = self.shared.getattr(file.parent).await?;
                self.put_now(&dir, file.clone(), Replace::Nothing).await
            };
            match put.await {
                Ok(_) => {}
                // The job has ended (R87).
                Err(ClientError::Fs(FsError::NotFound | FsError::Stale)) if *in_job => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Whether a change with this error was certainly not made.
fn is_refusal(error: &ClientError) -> bool {
    use FsError::*;
    matches!(error, ClientError::Fs(e)
        if !matches!(e, Again { .. } | NotLeader(_) | S3Unavailable(_) | ShuttingDown | Io(_)))
}
