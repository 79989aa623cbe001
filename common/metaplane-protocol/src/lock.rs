//! Advisory locks on ranges of files (docs/change/PROTOCOL.md, R57).

use rkyv::{Archive, Deserialize, Serialize};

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
pub struct RangeLockRequest {
    /// The owner, within its session. Locks of one owner never conflict with each other.
    pub owner: u64,
    /// The offset of the range's first byte.
    pub first_byte: u64,
    /// The offset of the range's last byte. `u64::MAX`: the end of the file, however long the file
    /// becomes.
    pub last_byte: u64,
    /// The kind of lock.
    pub mode: LockMode,
    /// The id of the process that takes the lock. F_GETLK shows this id only to processes on the
    /// same client.
    pub pid: u32,
}

/// The reserved lock owner for append locks, which give one session the sole right to append to a
/// file ([`crate::op::Op::Append`]). Append locks conflict only with each other.
pub const APPEND_LOCK_OWNER: u64 = u64::MAX;

/// The value that append locks have in place of the id of an open file description. An append lock
/// gives one session the sole right to append to a file. It belongs to the whole session, not to
/// one open file.
pub const APPEND_LOCK_OPEN_FILE_ID: u64 = 0;

/// Builds the request that takes or releases a file's append lock, depending on `mode`. The append
/// lock gives one session the sole right to append to the file.
pub const fn new_append_lock_request(mode: LockMode) -> RangeLockRequest {
    RangeLockRequest { owner: APPEND_LOCK_OWNER, first_byte: 0, last_byte: u64::MAX, mode, pid: 0 }
}

/// An existing lock of another owner that prevents a requested lock, as F_GETLK reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ConflictingLock {
    /// The offset of the first locked byte.
    pub first_byte: u64,
    /// The offset of the last locked byte.
    pub last_byte: u64,
    /// Whether the lock is exclusive. If false, the lock is shared.
    pub is_exclusive: bool,
    /// The id of the process that holds the lock; 0 if that process is on another client.
    pub holder_pid: u32,
}
