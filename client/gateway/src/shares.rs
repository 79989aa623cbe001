//! A limit on a resource (requests, bytes, uploads) that users share fairly (R122). A user who
//! already holds a quarter of the limit gets nothing of the last free quarter, so one user can't
//! starve the others. No call blocks.

use crate::access::OPERATOR;
use crate::lock;
use bytes::Bytes;
use ebb_dataplane_protocol::share::has_capacity;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

#[derive(Clone)]
pub(crate) struct Shares {
    max: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Default)]
struct Taken {
    all: usize,
    by_user: HashMap<Arc<str>, usize>,
}

/// A reservation of part of a shared limit, held by one request or upload. The reservation is
/// released on drop.
pub(crate) struct Share {
    of: Shares,
    user: Arc<str>,
    amount: usize,
}

impl Shares {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, taken: Arc::default() }
    }

    /// Returns a reservation of zero units for `user`, which can grow later.
    pub(crate) fn share(&self, user: &Arc<str>) -> Share {
        Share { of: self.clone(), user: Arc::clone(user), amount: 0 }
    }

    pub(crate) fn take(&self, user: &Arc<str>, amount: usize) -> Option<Share> {
        let mut share = self.share(user);
        share.set(amount).then_some(share)
    }
}

impl Share {
    /// Resizes this reservation to `amount`. Returns `false`, and changes nothing, if the limit
    /// doesn't allow that.
    pub(crate) fn set(&mut self, amount: usize) -> bool {
        if amount == self.amount {
            return true;
        }
        let (max, mut taken) = (self.of.max, lock(&self.of.taken));
        let all = taken.all - self.amount + amount;
        let own = taken.by_user.get(&self.user).unwrap_or(&0) - self.amount + amount;
        let is_fair = || has_capacity(max, all - 1, own - 1) || *self.user == *OPERATOR;
        if amount > self.amount && (all > max || !is_fair()) {
            return false;
        }
        match own {
            0 => taken.by_user.remove(&self.user),
            own => taken.by_user.insert(Arc::clone(&self.user), own),
        };
        (taken.all, self.amount) = (all, amount);
        true
    }

    pub(crate) fn add_one(&mut self) -> bool {
        self.set(self.amount + 1)
    }

    /// Attaches this reservation to `bytes`, so that the reservation is released when the buffer is
    /// dropped.
    pub(crate) fn until_sent(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted { bytes, _share: self })
    }
}

struct Counted {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_leaves_a_quarter_to_others() {
        let shares = Shares::new(100);
        let all_of = |user: &str| Vec::from_iter((0..).map_while(|_| shares.take(&user.into(), 1)));
        let taken = ["a", "b", "c"].map(all_of);
        assert_eq!(taken.each_ref().map(Vec::len), [75, 25, 0]);
        drop(taken);
        assert_eq!(all_of(OPERATOR).len(), 100);
        assert!(lock(&shares.taken).by_user.is_empty());
    }
}
