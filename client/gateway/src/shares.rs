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
pub(crate) struct FairShareLimit {
    max: usize,
    used_amounts: Arc<Mutex<UsedAmounts>>,
}

#[derive(Default)]
struct UsedAmounts {
    total_amount: usize,
    by_user: HashMap<Arc<str>, usize>,
}

/// A reservation of part of a shared limit, held by one request or upload. The reservation is
/// released on drop.
pub(crate) struct Share {
    of: FairShareLimit,
    user: Arc<str>,
    amount: usize,
}

impl FairShareLimit {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, used_amounts: Arc::default() }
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
        let (max, mut used_amounts) = (self.of.max, lock(&self.of.used_amounts));
        let total_amount = used_amounts.total_amount - self.amount + amount;
        let own = used_amounts.by_user.get(&self.user).unwrap_or(&0) - self.amount + amount;
        let is_fair = || has_capacity(max, total_amount - 1, own - 1) || *self.user == *OPERATOR;
        if amount > self.amount && (total_amount > max || !is_fair()) {
            return false;
        }
        match own {
            0 => used_amounts.by_user.remove(&self.user),
            own => used_amounts.by_user.insert(Arc::clone(&self.user), own),
        };
        (used_amounts.total_amount, self.amount) = (total_amount, amount);
        true
    }

    pub(crate) fn try_grow_by_one(&mut self) -> bool {
        self.set(self.amount + 1)
    }

    /// Attaches this reservation to `bytes`, so that the reservation is released when the buffer is
    /// dropped.
    pub(crate) fn attach_to_bytes(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(BytesWithShare { bytes, _share: self })
    }
}

struct BytesWithShare {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for BytesWithShare {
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
        let shares = FairShareLimit::new(100);
        let all_of = |user: &str| Vec::from_iter((0..).map_while(|_| shares.take(&user.into(), 1)));
        let used_amounts = ["a", "b", "c"].map(all_of);
        assert_eq!(used_amounts.each_ref().map(Vec::len), [75, 25, 0]);
        drop(used_amounts);
        assert_eq!(all_of(OPERATOR).len(), 100);
        assert!(lock(&shares.used_amounts).by_user.is_empty());
    }
}
