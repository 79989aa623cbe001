//! A limit on a resource (requests, bytes, uploads) that users share fairly (R122). The last
//! quarter of the limit is reserved for the operator, and for users who hold less than a quarter
//! each, so one user can't starve the others. No call blocks.

use crate::access::OPERATOR_USER_NAME;
use crate::lock;
use bytes::Bytes;
use ebb_dataplane_protocol::share::is_user_within_table_fair_share;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

#[derive(Clone)]
pub(crate) struct FairShareLimit {
    total_amount_max: usize,
    usage: Arc<Mutex<FairShareUsage>>,
}

#[derive(Default)]
struct FairShareUsage {
    total_reserved_amount: usize,
    reserved_amount_by_user: HashMap<Arc<str>, usize>,
}

/// A reservation of part of a shared limit, held by one request or upload. The reservation is
/// released on drop.
pub(crate) struct FairShareReservation {
    limit: FairShareLimit,
    user_name: Arc<str>,
    reserved_amount: usize,
}

impl FairShareLimit {
    pub(crate) fn new(total_amount_max: usize) -> Self {
        Self { total_amount_max, usage: Arc::default() }
    }

    /// Returns an empty reservation for `user` in this shared limit. The reservation can grow later
    /// with `try_resize`.
    pub(crate) fn new_empty_reservation(&self, user: &Arc<str>) -> FairShareReservation {
        FairShareReservation {
            limit: self.clone(),
            user_name: Arc::clone(user),
            reserved_amount: 0,
        }
    }

    pub(crate) fn try_reserve(
        &self,
        user: &Arc<str>,
        amount: usize,
    ) -> Option<FairShareReservation> {
        let mut share = self.new_empty_reservation(user);
        share.try_resize(amount).then_some(share)
    }
}

impl FairShareReservation {
    /// Resizes this reservation to `amount`. Returns `false`, and changes nothing, if the limit
    /// doesn't allow that.
    pub(crate) fn try_resize(&mut self, amount: usize) -> bool {
        if amount == self.reserved_amount {
            return true;
        }
        let (max, mut used_amounts) = (self.limit.total_amount_max, lock(&self.limit.usage));
        let total_amount = used_amounts.total_reserved_amount - self.reserved_amount + amount;
        let own = used_amounts.reserved_amount_by_user.get(&self.user_name).unwrap_or(&0)
            - self.reserved_amount
            + amount;
        let is_fair = || {
            is_user_within_table_fair_share(max, total_amount - 1, own - 1)
                || *self.user_name == *OPERATOR_USER_NAME
        };
        if amount > self.reserved_amount && (total_amount > max || !is_fair()) {
            return false;
        }
        match own {
            0 => used_amounts.reserved_amount_by_user.remove(&self.user_name),
            own => used_amounts.reserved_amount_by_user.insert(Arc::clone(&self.user_name), own),
        };
        (used_amounts.total_reserved_amount, self.reserved_amount) = (total_amount, amount);
        true
    }

    pub(crate) fn try_grow_by_one(&mut self) -> bool {
        self.try_resize(self.reserved_amount + 1)
    }

    /// Attaches this reservation to `bytes`, so that the reservation is released when the buffer is
    /// dropped.
    pub(crate) fn attach_to_buffer(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(BytesWithMemoryReservation { bytes, _memory_reservation: self })
    }
}

struct BytesWithMemoryReservation {
    bytes: Bytes,
    _memory_reservation: FairShareReservation,
}

impl AsRef<[u8]> for BytesWithMemoryReservation {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for FairShareReservation {
    fn drop(&mut self) {
        self.try_resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_leaves_a_quarter_to_others() {
        let shares = FairShareLimit::new(100);
        let all_of =
            |user: &str| Vec::from_iter((0..).map_while(|_| shares.try_reserve(&user.into(), 1)));
        let shares_by_user = ["a", "b", "c"].map(all_of);
        assert_eq!(shares_by_user.each_ref().map(Vec::len), [75, 25, 0]);
        drop(shares_by_user);
        assert_eq!(all_of(OPERATOR_USER_NAME).len(), 100);
        assert!(lock(&shares.usage).reserved_amount_by_user.is_empty());
    }
}
