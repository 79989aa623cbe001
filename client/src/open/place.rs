//! Says where an open file's new bytes are, and so how an append finds the file's end.
//!
//! ```text
//!            ┌─ queued with the metadata, or opened at the leader ─┐
//! create ► Unsent ► opened after an append ► AwaitsAppendLock ► Sent ◄─► KeptForAppends
//! ```
//!
//! Only a create in a delegated directory begins at `Unsent`. Any other open begins at `Sent`.

/// Where the bytes are that programs have written to an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BytesPlace {
    /// The write buffer is the whole file, so an append needs no lock ([`crate::open::unsent`]).
    /// With `has_moved_end`, the buffer has an append or a resize, which only the delegation
    /// protects from other writers.
    Unsent { has_moved_end: bool },
    /// The buffer has such a change, and the file's first handle must come with the append lock.
    AwaitsAppendLock,
    /// The bytes are in the queue or at the nodes, or on their way. An append needs the append lock
    /// ([`crate::open::append`]).
    Sent,
    /// Appends stay in the buffer after their close ([`crate::calls::queued_appends`]). Their
    /// offsets are known to be the file's end in the session with this epoch.
    KeptForAppends { session_epoch: u64 },
}

impl BytesPlace {
    pub(crate) fn is_unsent(self) -> bool {
        matches!(self, Self::Unsent { .. })
    }

    pub(crate) fn is_kept(self) -> bool {
        matches!(self, Self::KeptForAppends { .. })
    }

    /// Whether the buffer is right only while no other client moves the file's end, and no append
    /// lock keeps others from that yet.
    pub(crate) fn needs_append_lock(self) -> bool {
        matches!(self, Self::Unsent { has_moved_end: true } | Self::AwaitsAppendLock)
    }

    /// Whether the file has kept appends that were placed in an earlier session than this one.
    pub(crate) fn has_late_appends(self, current_epoch: u64) -> bool {
        matches!(self, Self::KeptForAppends { session_epoch } if session_epoch < current_epoch)
    }

    /// Ends the time in which the buffer is the whole file, before the file is opened at the
    /// leader. Returns whether that open must take the append lock.
    pub(crate) fn begin_open_at_leader(&mut self, has_buffered_bytes: bool) -> bool {
        *self = match *self {
            Self::KeptForAppends { .. } => *self,
            _ if self.needs_append_lock() && has_buffered_bytes => Self::AwaitsAppendLock,
            _ => Self::Sent,
        };
        *self == Self::AwaitsAppendLock
    }

    /// Records that such an open has brought the append lock.
    pub(crate) fn end_wait_for_append_lock(&mut self) {
        debug_assert!(!self.is_unsent(), "R271: an unsent file has a handle");
        if *self == Self::AwaitsAppendLock {
            *self = Self::Sent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_open_takes_the_append_lock_until_one_has_it() {
        let mut place = BytesPlace::Unsent { has_moved_end: true };
        assert!(place.begin_open_at_leader(true));
        assert!(place.begin_open_at_leader(true), "the first open may have failed");
        place.end_wait_for_append_lock();
        assert!(!place.begin_open_at_leader(true));
        assert!(!BytesPlace::Unsent { has_moved_end: false }.begin_open_at_leader(true));
    }
}
