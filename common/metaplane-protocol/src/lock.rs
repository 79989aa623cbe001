//! Advisory locks on ranges of files (docs/change/PROTOCOL.md, R57).

use rkyv::{Archive, Deserialize, Serialize};

/// The reason in `Again` when a lock has to wait.
pub const LOCKED: &str = "locked";

/// Kind of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum LockMode {
    /// Other owners may lock the range shared (F_RDLCK, LOCK_SH).
    Shared,
    /// No other owner may lock the range (F_WRLCK, LOCK_EX).
    Exclusive,
    /// Removes the lock (F_UNLCK, LOCK_UN).
    Unlock,
}

/// A request to lock or unlock a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Lock {
    /// The owner, within its session. Locks of one owner never conflict with each other.
    pub owner: u64,
    /// The first byte.
    pub start: u64,
    /// The last byte; u64::MAX: the end of the file, however long it becomes.
    pub end: u64,
    /// The kind of lock.
    pub mode: LockMode,
    /// The process, shown to others on its machine.
    pub pid: u32,
}

/// The lock owner of claims to the end of a file ([`crate::op::Op::Append`]). Claims conflict only
/// with each other.
pub const END_OWNER: u64 = u64::MAX;

/// The open file number that claims use: a claim belongs to all open files of its session.
pub const NO_FILE: u64 = 0;

/// Claims the end of a file for a session, or returns the claim.
pub const fn end(mode: LockMode) -> Lock {
    Lock { owner: END_OWNER, start: 0, end: u64::MAX, mode, pid: 0 }
}

/// A conflicting lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Locked {
    /// The first byte.
    pub start: u64,
    /// The last byte.
    pub end: u64,
    /// Exclusive, or shared.
    pub exclusive: bool,
    /// The process; 0: it belongs to another client.
    pub pid: u32,
}
