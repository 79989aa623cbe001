//! The simulated leaders: they answer the clients' messages, grant leases, and move inodes between
//! shards.

use super::*;
use ebb_metaplane_protocol::lease::LEASE_NUMBER_SHARD_SHIFT;
use ebb_voter::leases::SenderRecallExemption;

impl Sim {
    /// The present versions.
    fn see(&self, items: &[usize]) -> Vec<Version> {
        items.iter().map(|&i| (i, self.versions[i])).collect()
    }

    /// A lease on the present state of items.
    fn grant(&mut self, shard: usize, client: usize, items: &[usize]) -> Option<CacheLease> {
        let targets = self.see(items).into_iter().filter(|(i, _)| name_of(*i).is_some());
        let all: Vec<InodeId> =
            ids(items).into_iter().chain(targets.map(|v| target(v).inode)).collect();
        self.leases[shard].grant(session(client), &all, self.now)
    }

    /// Begins to move an inode to the other shard (R69).
    pub(super) fn move_away(&mut self, inode: usize) {
        let from = self.place[inode];
        if self.moving[inode].is_none() && self.now >= self.serves_from[from] {
            let waits =
                self.leases[from].invalidate_caches_for_command(&[], &[id(inode)], None, self.now);
            self.moving[inode] = Some(waits);
        }
    }

    /// Ends the move once no client uses cached data of the old shard.
    pub(super) fn arrive_elsewhere(&mut self, inode: usize) {
        let (from, to) = (self.place[inode], 1 - self.place[inode]);
        let Some(waits) = &self.moving[inode] else { return };
        let settled = !self.leases[from].is_any_invalidation_pending(waits)
            && self.now >= self.serves_from[from];
        if (settled || self.without == Break::MovesDoNotWait) && self.now >= self.serves_from[to] {
            self.leases[to].invalidate_caches_for_command(&[], &[id(inode)], None, self.now);
            (self.place[inode], self.moving[inode]) = (to, None);
            self.moves += 1;
        }
    }

    /// The shard that answers a client's message; `None`: no shard has all items of the message.
    fn shard_of(&self, message: &Message) -> Option<usize> {
        let asked = match message {
            Message::Watch { shard, .. } => return Some(*shard),
            Message::Query { id, .. } | Message::Op { id, .. } => &self.asked[*id],
            _ => return None,
        };
        // The shard that carried out a command remembers its reply.
        asked.done_at.or_else(|| {
            let items = asked.reads.iter().chain(&asked.changes);
            let mut places = items.map(|i| self.place[inode_of(*i)]);
            let first = places.next()?;
            places.all(|place| place == first).then_some(first)
        })
    }

    fn is_moving(&self, message: &Message) -> bool {
        let (Message::Query { id, .. } | Message::Op { id, .. }) = message else { return false };
        let asked = &self.asked[*id];
        asked.done_at.is_none()
            && asked.reads.iter().chain(&asked.changes).any(|i| self.moving[inode_of(*i)].is_some())
    }

    /// The leader gets a message.
    pub(super) fn lead(&mut self, client: usize, message: Message) {
        let Some(shard) = self.shard_of(&message) else { return };
        let serves = self.now >= self.serves_from[shard] || self.without == Break::NoHold;
        if !serves || self.is_moving(&message) {
            // The client sends it again.
            return self.send(client, message);
        }
        match message {
            Message::Query { id: asked, ticket } => {
                let reads = self.asked[asked].reads.clone();
                let lease = self.grant(shard, client, &reads);
                let waits = match self.without {
                    Break::QueriesDoNotWait => vec![],
                    Break::ReadsNotNoted => {
                        self.leases[shard].pending_invalidation_ids_of(&ids(&reads))
                    }
                    _ => self.leases[shard].invalidation_ids_blocking_read(&ids(&reads)),
                };
                let told = Message::Told { id: asked, ticket, saw: self.see(&reads), lease };
                self.waiting.push((shard, waits, client, told));
            }
            Message::Op { id: asked, ticket, mut dropped, mut exempted } => {
                if self.without == Break::LateCommand {
                    dropped.iter_mut().for_each(|d| d.1 |= u64::MAX >> 8);
                }
                if self.without == Break::NumbersWithoutShard {
                    let ours = (shard as u64) << LEASE_NUMBER_SHARD_SHIFT;
                    dropped.iter_mut().for_each(|d| d.1 = d.1 & u64::MAX >> 8 | ours);
                }
                self.leases[shard].release_dropped_leases(session(client), &dropped);
                let mut exempt = client;
                if self.without == Break::ExemptThoughOthersChange {
                    // For any session, and for any change.
                    exempt = self.rng.random_range(0..CLIENTS);
                    exempted = vec![SenderRecallExemption::ALL_INODES_WILDCARD_ENTRY];
                }
                let exemption = SenderRecallExemption {
                    session: session(exempt),
                    kept_dirs_and_cache_epochs: &exempted,
                };
                let mut waits = self.apply(shard, asked, exemption);
                if self.without == Break::OpsDoNotWait {
                    waits.clear();
                }
                let done = Message::Done { id: asked, ticket, saw: Vec::new(), lease: None };
                self.waiting.push((shard, waits, client, done));
            }
            Message::Watch { watch, sent, .. } => {
                let mut received = watch.clone();
                if self.without == Break::LateCall {
                    received.watch_call_number = self.tick();
                }
                let had_lease = self.leases[shard].has_lease(session(client), self.now);
                let mut answer = self.leases[shard].renew_lease_and_exchange_recalls(
                    session(client),
                    &received,
                    self.now,
                );
                if answer.recalled_inodes.is_empty() {
                    // Delayed for a while, as in the real server; the reply has the recalls that
                    // came meanwhile.
                    (answer.recalled_inodes, answer.last_recall_number) =
                        self.leases[shard].next_recall_batch(session(client), answer.cache_epoch);
                }
                if self.without == Break::MissedRecallsSkipped && !had_lease {
                    answer.recalled_inodes.clear();
                }
                self.recalls += answer.recalled_inodes.len() as u64;
                self.send(client, Message::WatchReply { shard, watch, sent, answer });
            }
            _ => {}
        }
    }

    /// Carries out a command, once. Returns the changes that its reply has to wait for.
    fn apply(
        &mut self,
        shard: usize,
        asked: usize,
        exemption: SenderRecallExemption<'_>,
    ) -> Vec<u64> {
        let Asked { reads, changes, applied, .. } = &self.asked[asked];
        let reply = reply_of(asked);
        if *applied {
            let read_inodes = match self.without {
                Break::RetriesDoNotWait => vec![],
                _ => vec![reply],
            };
            return self.leases[shard].invalidate_caches_for_command(
                &read_inodes,
                &[],
                None,
                self.now,
            );
        }
        let (reads, changes) = (reads.clone(), changes.clone());
        let saw = self.see(&reads);
        let read_inodes = match self.without {
            Break::ReadsDoNotWait => vec![],
            _ => ids(&reads),
        };
        let mut changed = ids(&changes);
        changed.push(reply);
        let waits = self.leases[shard].invalidate_caches_for_command(
            &read_inodes,
            &changed,
            Some(exemption),
            self.now,
        );
        changes.iter().for_each(|&i| self.versions[i] += 1);
        let made = self.see(&changes);
        let asked = &mut self.asked[asked];
        (asked.saw, asked.made, asked.applied) = (saw, made, true);
        asked.done_at = Some(shard);
        waits
    }

    /// Adds the present state of what a command changed to its reply, for the client's cache.
    pub(super) fn tell(&mut self, shard: usize, client: usize, message: &mut Message) {
        let Message::Done { id: asked, saw, lease, .. } = message else { return };
        let items = self.asked[*asked].changes.clone();
        let here = |i: &usize| {
            let inode = inode_of(*i);
            self.place[inode] == shard
                && self.moving[inode].is_none()
                && (self.leases[shard].has_no_pending_invalidation(id(inode))
                    || self.without == Break::ToldTooSoon)
        };
        if items.iter().all(here) {
            *lease = self.grant(shard, client, &items);
            *saw = self.see(&items);
        }
    }
}

/// The inode that stands for a command's remembered reply.
fn reply_of(asked: usize) -> InodeId {
    InodeId((INODES + asked) as u64)
}
