//! The queue of changes in delegated directories.
//!
//! The leader can *delegate* a directory to this client (R49). The client then decides changes
//! there by itself, and sends them in order, in *batches* (R143). By default each close and each
//! change by path waits for its batch (R289). With `nowsync` it returns at once. The rules are in
//! docs/change/PROTOCOL.md.
//!
//! # The path of a create and a close
//!
//! Both calls come from outside: the create from `calls/queued.rs`, and the close, with the file's
//! bytes, from `open/queued_content.rs`. Those two files only keep the open file up to date.
//!
//! 1. **Enter** (`enqueue.rs`). Each change enters through [`ChangeQueue::try_enqueue`]. It asks
//!    for the delegation if that pays, and takes the queue's lock (`state.rs`).
//! 2. **Decide** (`delegations/`). If the create is certain to succeed, the file gets its inode
//!    number here, and the change joins a batch. Otherwise the caller sends it to the leader.
//! 3. **Keep** (`pending.rs`). The metadata cache drops what the change makes stale. A mount copies
//!    the change to its journal (`journal.rs`). Now the create returns.
//! 4. **Close.** The file's size and bytes take steps 1 to 3, too. Up to 16 KiB are *inline data*,
//!    in the batch itself (R142). With `nowsync`, up to 1 MiB are *staged* beside the batch (R252).
//!    Before that, the file is *unsent*, and its buffer answers each call (`open/unsent.rs`).
//! 5. **Send** (`sender.rs`). When a call waits, or within 0.2 s, a task takes the next batch.
//!    It writes the staged files to the nodes (`staging.rs`), and sends the batch as one log entry.
//!    The reply frees the copies of step 3, and wakes the calls that wait (`wait.rs`).
//! 6. **Return** (`returns.rs`). An idle or recalled delegation goes back, behind its changes.
//!
//! # What a close waits for
//!
//! - If the file's bytes join the queue: for their batch, which usually has the create, too. With
//!   `nowsync` only if the queue is full, or a batch is 100 ms old or asks for a delegation.
//! - If they can't: for the batch with the create, the nodes' replies, and the leader to record the
//!   size. In a write-through directory also for S3. They can't if the file is too large, the
//!   leader knows it to be open, the delegation ends, or a node is known to be down or filling up.
//!
//! An fsync always waits until all queued changes are durable. `wait.rs` lists all waits.
//!
//! # When something dies
//!
//! - **The data node of a queued file** (`node_failure.rs`). Nothing is lost, because the client
//!   has the bytes until the batch has its reply. They go to the node's backup, or after 10 s to
//!   another node, under a new inode number. While there is none, or a file of the batch is open,
//!   the queue waits. Inline data needs no node.
//! - **The leader, or the session** (`sender.rs`). The batch is sent again, and applied once (I7).
//!   If the leader has to drop a change, later changes and syncs fail (`loss.rs`).
//! - **A mount's server process** (`journal.rs`). The next one sends the batches from the journal.
//!   The kernel resends its unanswered calls, and `enqueue.rs` recognises them.
//! - **The client's machine.** The unsent changes are lost. No change is ever applied without those
//!   before it.
//!
//! # Beside the path
//!
//! `reads.rs` answers queries from the delegated directories. `direct.rs` prepares for a change
//! that is sent to the leader instead of being queued. `link.rs` lists all that the queue needs of
//! the client's connection. `appends.rs` orders the closes of a file that a program appends to
//! again and again (R272).

mod appends;
pub mod delegations;
mod direct;
mod enqueue;
pub(crate) mod journal;
mod link;
mod loss;
mod node_failure;
mod pending;
mod reads;
mod returns;
mod sender;
mod staging;
mod state;
mod wait;

pub(crate) use enqueue::{ChangeTarget, Enqueued};
pub(crate) use link::{ClusterLink, QueueRequest, StagedWriteInFlight};
pub(crate) use sender::{BatchSender, check_leader_applied_all_changes};
pub(crate) use state::{ChangeQueue, ClientDelegationTable, SharedQueue};
