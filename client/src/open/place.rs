//! Says where an open file's new bytes are, and so how an append finds the file's end.
//!
//! ```text
//! create ► Unsent ── queued, or opened at the leader ──► Sent ◄───────────────┐
//!             │                                           ▲                   │
//!             │ opened after an append or a resize        │ lock, unlock      │
//!             ▼                                           ▼                   │
//!      AwaitsAppendLock ── the open's reply ──► UnderAppendLock ◄──► KeptForAppends
//! ```
//!
//! Only a create in a delegated directory begins at `Unsent`. Any other open begins at `Sent`.
//! There are three ways to append: to the buffer of an `Unsent` file, `UnderAppendLock`, and beside
//! the open that is `KeptForAppends`. No change of the place drops the append lock, because the
//! leader has that lock until the client releases it.

use crate::open::append::AppendLock;

/// Where the bytes are that programs have written to an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BytesPlace {
    /// The write buffer is the whole file, so an append needs no lock ([`crate::open::unsent`]).
    /// With `has_moved_end`, the buffer has an append or a resize, which only the delegation
    /// protects from other writers. There is a `lock` only if a further open has gone to the
    /// leader.
    Unsent { has_moved_end: bool, lock: Option<AppendLock> },
    /// The buffer has such a change, and the file's first handle must come with the append lock.
    /// The `lock` of a further open doesn't end this wait.
    AwaitsAppendLock { lock: Option<AppendLock> },
    /// The bytes are in the queue or at the nodes, or on their way. An append must first take the
    /// append lock.
    Sent,
    /// Like `Sent`, but this client has the append lock ([`crate::open::append`]).
    UnderAppendLock(AppendLock),
    /// Appends stay in the buffer after their close ([`crate::calls::queued_appends`]). Their
    /// offsets are known to be the file's end in the session with this epoch. The `lock` may be
    /// released before the kept open is.
    KeptForAppends { session_epoch: u64, lock: Option<AppendLock> },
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
        matches!(self, Self::Unsent { has_moved_end: true, .. } | Self::AwaitsAppendLock { .. })
    }

    /// Whether that is so, or may become so at any moment by an append or a resize.
    pub(crate) fn may_need_append_lock(self) -> bool {
        self.is_unsent() || self.needs_append_lock()
    }

    /// Whether the file has kept appends that were placed in an earlier session than this one.
    pub(crate) fn has_late_appends(self, current_epoch: u64) -> bool {
        matches!(self, Self::KeptForAppends { session_epoch, .. } if session_epoch < current_epoch)
    }

    pub(crate) fn append_lock(self) -> Option<AppendLock> {
        match self {
            Self::Sent => None,
            Self::UnderAppendLock(lock) => Some(lock),
            Self::Unsent { lock, .. }
            | Self::AwaitsAppendLock { lock }
            | Self::KeptForAppends { lock, .. } => lock,
        }
    }

    /// Records that the client has the append lock, or no longer has it. Returns the previous lock.
    pub(crate) fn replace_append_lock(&mut self, new: Option<AppendLock>) -> Option<AppendLock> {
        let previous = self.append_lock();
        match self {
            Self::Sent | Self::UnderAppendLock(_) => *self = Self::sent(new),
            Self::Unsent { lock, .. }
            | Self::AwaitsAppendLock { lock }
            | Self::KeptForAppends { lock, .. } => *lock = new,
        }
        previous
    }

    fn sent(lock: Option<AppendLock>) -> Self {
        lock.map_or(Self::Sent, Self::UnderAppendLock)
    }

    pub(crate) fn mark_sent(&mut self) {
        *self = Self::sent(self.append_lock());
    }

    pub(crate) fn mark_unsent(&mut self, has_moved_end: bool) {
        *self = Self::Unsent { has_moved_end, lock: self.append_lock() };
    }

    pub(crate) fn mark_kept(&mut self, session_epoch: u64) {
        *self = Self::KeptForAppends { session_epoch, lock: self.append_lock() };
    }

    /// Ends the time in which the buffer is the whole file, before the file is opened at the
    /// leader. Returns whether that open must take the append lock.
    pub(crate) fn begin_open_at_leader(&mut self, has_buffered_bytes: bool) -> bool {
        let lock = self.append_lock();
        *self = match *self {
            Self::KeptForAppends { .. } => *self,
            _ if self.needs_append_lock() && has_buffered_bytes => Self::AwaitsAppendLock { lock },
            _ => Self::sent(lock),
        };
        matches!(self, Self::AwaitsAppendLock { .. })
    }

    /// Records that such an open has brought the append lock.
    pub(crate) fn end_wait_for_append_lock(&mut self, lock: AppendLock) {
        debug_assert!(!self.is_unsent(), "R271: an unsent file has a handle");
        match self {
            Self::AwaitsAppendLock { .. } => *self = Self::UnderAppendLock(lock),
            _ => _ = self.replace_append_lock(Some(lock)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BytesPlace::{AwaitsAppendLock, KeptForAppends, Sent, UnderAppendLock, Unsent};
    use super::*;

    fn unsent(has_moved_end: bool) -> BytesPlace {
        Unsent { has_moved_end, lock: None }
    }

    fn places_without_lock() -> [BytesPlace; 5] {
        let kept = KeptForAppends { session_epoch: 1, lock: None };
        [unsent(false), unsent(true), AwaitsAppendLock { lock: None }, Sent, kept]
    }

    #[test]
    fn each_open_takes_the_append_lock_until_one_has_it() {
        let (mut place, lock) = (unsent(true), AppendLock::new(1, false));
        assert!(place.begin_open_at_leader(true));
        assert!(place.begin_open_at_leader(true), "the first open may have failed");
        place.end_wait_for_append_lock(lock);
        assert!(!place.begin_open_at_leader(true));
        assert_eq!(place, UnderAppendLock(lock));
        assert!(!unsent(false).begin_open_at_leader(true));
    }

    #[test]
    fn an_open_of_an_empty_buffer_takes_no_append_lock() {
        for mut place in [unsent(true), AwaitsAppendLock { lock: None }] {
            assert!(!place.begin_open_at_leader(false));
            assert_eq!(place, Sent);
        }
    }

    #[test]
    fn the_append_lock_comes_and_goes_without_moving_the_bytes() {
        let lock = AppendLock::new(1, false);
        let facts =
            |place: BytesPlace| (place.is_unsent(), place.is_kept(), place.needs_append_lock());
        for before in places_without_lock() {
            let mut place = before;
            assert_eq!(place.replace_append_lock(Some(lock)), None);
            assert_eq!(facts(place), facts(before));
            assert_eq!(place.replace_append_lock(None), Some(lock));
            assert_eq!(place, before);
        }
    }

    #[test]
    fn no_change_of_the_place_drops_the_append_lock() {
        let lock = AppendLock::new(1, false);
        let changes: [fn(&mut BytesPlace); 5] = [
            BytesPlace::mark_sent,
            |place| place.mark_unsent(true),
            |place| place.mark_kept(2),
            |place| _ = place.begin_open_at_leader(false),
            |place| _ = place.begin_open_at_leader(true),
        ];
        for before in places_without_lock() {
            for change in changes {
                let mut place = before;
                place.replace_append_lock(Some(lock));
                change(&mut place);
                assert_eq!(place.append_lock(), Some(lock), "from {before:?}");
            }
        }
    }

    #[test]
    fn kept_appends_outlast_an_open_in_a_new_session() {
        let mut place = UnderAppendLock(AppendLock::new(1, false));
        place.mark_kept(1);
        assert!(!place.begin_open_at_leader(true));
        let new_lock = AppendLock::new(2, false);
        place.end_wait_for_append_lock(new_lock);
        assert!(place.has_late_appends(2) && !place.has_late_appends(1));
        place.mark_sent();
        assert_eq!(place, UnderAppendLock(new_lock));
    }
}
