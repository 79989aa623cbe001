//! The simulated clients: their queries, commands and watch calls, and what they cache of the
//! replies.

use super::*;
use ebb_voter::leases::SenderRecallExemption;

impl Sim {
    pub(super) fn ask(&mut self, client: usize) {
        let reads = self.some(3);
        let asked = self.begin(reads.clone(), vec![]);
        let now = self.now;
        let known = reads.iter().map(|&i| {
            let (cache, inode) = (&mut self.clients[client], id(inode_of(i)));
            let attr = match name_of(i) {
                None => cache.attr(inode, now)?,
                Some(name) => cache.lookup(inode, &name, now)??,
            };
            Some((i, attr.size))
        });
        if let Some(saw) = known.collect::<Option<Vec<Version>>>() {
            self.hits += 1;
            self.asked[asked].saw = saw;
            return self.end(asked);
        }
        let shard = self.place[inode_of(reads[0])];
        if reads.iter().any(|i| self.place[inode_of(*i)] != shard) {
            // No shard can answer for both.
            return;
        }
        let ticket = self.clients[client].mark_request_start(self.now);
        self.send(client, Message::Query { id: asked, ticket });
    }

    pub(super) fn change(&mut self, client: usize) {
        let shard = self.rng.random_range(0..SHARDS);
        let (reads, mut changes) = (self.some_of(shard, 2), self.some_of(shard, 2));
        if changes.is_empty() {
            return;
        }
        let mut dropped = Vec::new();
        let cache = &mut self.clients[client];
        for &item in &changes {
            let inode = id(inode_of(item));
            match name_of(item) {
                None => dropped.extend(cache.invalidate_inodes(&[inode])),
                Some(name) => {
                    let lease = cache.invalidate_dir_entry_and_attr(inode, &name);
                    dropped.extend(lease.and_then(|lease| lease.dropped(inode)));
                }
            }
        }
        let dropped = Vec::from_iter(dropped.into_iter().map(DroppedLease::to_wire));
        let mut inodes = ids(&changes);
        let exempted =
            inodes.iter().map(|id| cache.begin_local_mutation(*id, shard as u8).to_wire());
        // Without an epoch, this simulation's first inode would stand for all.
        let exempted = Vec::from_iter(
            exempted
                .filter(|exempted| *exempted != SenderRecallExemption::ALL_INODES_WILDCARD_ENTRY),
        );
        if self.without == Break::CachedWhileChanging {
            cache.end_local_mutation(&std::mem::take(&mut inodes), |_| {});
        }
        // A change of a name also changes the directory's times.
        let times: Vec<usize> = changes.iter().map(|i| inode_of(*i) * (1 + NAMES)).collect();
        changes.extend(times);
        changes.sort_unstable();
        changes.dedup();
        let ticket = cache.mark_request_start(self.now);
        let asked = self.begin(reads, changes);
        self.asked[asked].in_flight = Some((client, inodes));
        let op = Message::Op { id: asked, ticket, dropped, exempted };
        if self.rng.random_range(0..5) == 0 {
            self.send(client, op.clone());
        }
        self.send(client, op);
    }

    /// A client stops waiting for its oldest command, which may still be applied.
    pub(super) fn give_up(&mut self, client: usize) {
        let is_own = |(own, _): &mut (usize, Vec<InodeId>)| *own == client;
        let oldest = self.asked.iter_mut().find_map(|asked| asked.in_flight.take_if(is_own));
        let Some((_, inodes)) = oldest else { return };
        if self.without != Break::DoubtNotReset {
            self.clients[client].reset_returning_dropped_inodes();
            self.calling[client] = [None; SHARDS];
        }
        self.clients[client].end_local_mutation(&inodes, |_| {});
    }

    pub(super) fn call(&mut self, client: usize, shard: usize) {
        if self.calling[client][shard].is_some() {
            return;
        }
        let is_idle = self.has_idle_clients && (self.clock / 150) as usize % CLIENTS == client;
        let watch =
            RecallWatchRequest { is_idle, ..self.clients[client].build_watch_call(shard as u8) };
        self.calling[client][shard] = Some(watch.watch_call_number);
        let sent = self.now;
        if self.rng.random_range(0..5) == 0 {
            self.send(client, Message::Watch { shard, watch: watch.clone(), sent });
        }
        self.send(client, Message::Watch { shard, watch, sent });
    }

    /// A client gets a message.
    pub(super) fn arrive(&mut self, client: usize, message: Message) {
        let cache = &mut self.clients[client];
        match message {
            Message::Told { id: asked, mut ticket, saw, lease } => {
                if self.without == Break::CachedThoughRecalled {
                    ticket = cache.mark_request_start(self.now);
                }
                keep(cache, ticket, lease, &saw);
                if self.asked[asked].returned.is_none() {
                    self.asked[asked].saw = saw;
                }
                self.end(asked);
            }
            Message::Done { id, ticket, saw, lease } => {
                let Some((_, inodes)) = self.asked[id].in_flight.take() else { return };
                cache.end_local_mutation(&inodes, |cache| keep(cache, ticket, lease, &saw));
                self.end(id);
            }
            Message::WatchReply { shard, watch, sent, mut answer } => {
                // The reply to a repetition belongs to the same call.
                if self.calling[client][shard] != Some(watch.watch_call_number) {
                    return;
                }
                self.calling[client][shard] = None;
                let sent = if self.without == Break::FromArrival { self.now } else { sent };
                if self.without == Break::NotForgotten {
                    answer.recalled_inodes.clear();
                }
                if self.without == Break::LeaseWhileIdle && watch.is_idle {
                    answer.cache_lease_ms = CACHE_LEASE_DURATION.as_millis() as u32;
                }
                if self.without == Break::EpochKept {
                    cache.take_epoch(shard as u8, answer.cache_epoch);
                }
                cache.handle_watch_reply(shard as u8, &watch, sent, &answer);
            }
            _ => {}
        }
    }
}

/// Puts items of a reply into a client's cache.
fn keep(
    cache: &mut LeasedMetadataCache,
    ticket: CacheStateAtRequestStart,
    lease: Option<CacheLease>,
    saw: &[Version],
) {
    let Some(lease) = lease else { return };
    for &(item, version) in saw {
        let inode = inode_of(item);
        match name_of(item) {
            None => cache.store_attr(ticket, lease, &attr(inode, version)),
            Some(name) => {
                let there = target((item, version));
                cache.store_dir_entry(ticket, lease, id(inode), &name, Some(&there));
            }
        }
    }
}
