//! Simulates files that are open without handles, with new leaders, and messages that come late or
//! twice. No file may be deleted that a client has open.

#![expect(clippy::disallowed_methods, reason = "a test's own settings, and its first `Instant`")]

use super::ahead_tests::leased_file;
use super::*;
use ebb_dataplane_protocol::hash::HashSet;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::{
    CACHE_LEASE_DURATION, CacheLease, RecallWatchReply, RecallWatchRequest,
};
use ebb_voter::leases::{CacheLeaseTable, OpenFileLeaseTable};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;
use std::time::Instant;

const FILES: usize = 4;
const CLIENTS: usize = 3;
const AGE_MAX: Duration = Duration::from_secs(1);

/// The part of the rules that a test leaves out.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Break {
    Nothing,
    /// A client uses an open lease of an earlier leader, or from before a recall.
    UsedUnasked,
    /// A new leader doesn't ask for open leases of earlier leaders.
    EarlierForgotten,
    /// Open leases end with the lease on the cache.
    EndsWithLease,
    /// A late return ends later open leases, too.
    NoNumbers,
    /// A client's report about one epoch is applied to another.
    SettledEarly,
    /// An unlinked file gets an open lease.
    LeasedWhenUnlinked,
    /// A reply is used though the file was returned after its request.
    UsedAfterReturn,
    /// A cached open lease doesn't count as a use.
    CachedLeaseIsNoUse,
    /// A client returns a file before it has a handle.
    HandleComesLater,
    /// Files are deleted while clients have them open.
    NobodyAsked,
}

#[derive(Clone)]
enum Message {
    /// The first file is that of the open.
    Fetch {
        files: Vec<InodeId>,
        ask: (u64, CacheStateAtRequestStart),
    },
    Fetched {
        files: Vec<InodeId>,
        ask: (u64, CacheStateAtRequestStart),
        lease: Option<CacheLease>,
    },
    Watch {
        watch: RecallWatchRequest,
        sent: Instant,
    },
    WatchReply {
        watch: RecallWatchRequest,
        sent: Instant,
        answer: RecallWatchReply,
    },
    Open {
        file: InodeId,
        local: u64,
    },
    Opened {
        file: InodeId,
        local: u64,
        exists: bool,
    },
}

#[derive(Clone, Copy)]
enum Hold {
    Leased(CacheLease),
    Asked,
    /// Has an open lease, and asks for a handle in its place.
    Taking(CacheLease),
    Handle,
}

#[derive(Default)]
struct Client {
    cache: LeasedMetadataCache,
    open: BTreeMap<u64, (InodeId, Hold)>,
    wanted: HashSet<InodeId>,
    paused: Option<Instant>,
    calling: Option<(RecallWatchRequest, Instant)>,
}

/// A file in the log.
#[derive(Default)]
struct File {
    named: bool,
    /// A leader has found that no client has an open lease on it.
    reaped: bool,
    handles: BTreeMap<usize, usize>,
}

struct Sim {
    rng: StdRng,
    without: Break,
    now: Instant,
    leases: CacheLeaseTable,
    open_leases: OpenFileLeaseTable,
    /// In every third run files live long, and are open only briefly. So a client often returns a
    /// file while a late reply about it is on its way.
    has_brief_opens: bool,
    term: u64,
    serves_from: Instant,
    files: BTreeMap<InodeId, File>,
    last: u64,
    clients: Vec<Client>,
    net: Vec<(Instant, usize, Message)>,
    /// Commands on their way into the log.
    reaps: Vec<(Instant, InodeId)>,
    /// How often a file was used without a handle, got a handle later, was deleted, and was
    /// opened under a cached open lease.
    counts: [u64; 4],
}

fn session(client: usize) -> SessionId {
    SessionId(client as u64 + 1)
}

impl Sim {
    fn new(seed: u64, without: Break) -> Self {
        let now = Instant::now();
        let mut sim = Self {
            rng: StdRng::seed_from_u64(seed),
            without,
            now,
            leases: CacheLeaseTable::default(),
            open_leases: OpenFileLeaseTable::default(),
            has_brief_opens: seed % 3 == 1,
            term: 0,
            serves_from: now,
            files: BTreeMap::new(),
            last: 0,
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            net: Vec::new(),
            reaps: Vec::new(),
            counts: [0; 4],
        };
        for client in &mut sim.clients {
            client.cache.open_leases.uses_replies_from_before_a_return =
                without == Break::UsedAfterReturn;
        }
        // In every fourth run the table is so small that it evicts leases all the time (R175).
        if seed % 4 == 3 {
            sim.open_leases.set_leases_max(6);
        }
        sim.lead();
        sim
    }

    fn ms(&mut self, most: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(0..=most))
    }

    fn send(&mut self, client: usize, message: Message) {
        let most = if self.rng.random_ratio(1, 10) { 3_000 } else { 30 };
        let may_repeat = matches!(message, Message::Fetch { .. } | Message::Watch { .. });
        for _ in 0..if may_repeat && self.rng.random_ratio(1, 10) { 2 } else { 1 } {
            let at = self.now + self.ms(most);
            self.net.push((at, client, message.clone()));
        }
    }

    fn lead(&mut self) {
        self.term += 1;
        self.leases.reset_if_new_leader_term(0, self.term);
        self.open_leases.reset_if_new_leader_term(self.term);
        self.serves_from = self.now + CACHE_LEASE_DURATION;
    }

    /// Each command is a log entry, proposed by the present leader.
    fn step(&mut self) -> Result<(), String> {
        let pause = self.ms(20);
        self.now += pause;
        let client = self.rng.random_range(0..CLIENTS);
        match self.rng.random_range(0..100) {
            0..20 => self.open(client),
            20..35 if self.has_brief_opens => self.close_all_answered(client),
            20..35 => self.close(client),
            35..42 if self.has_brief_opens => {}
            35..45 => {
                let named: Vec<InodeId> =
                    self.files.iter().filter(|f| f.1.named).map(|f| *f.0).collect();
                if let Some(file) = named.choose(&mut self.rng) {
                    self.files.entry(*file).or_default().named = false;
                    self.leases.invalidate_caches_for_command(&[], &[*file], None, self.now);
                }
            }
            45..60 if self.files.values().filter(|f| f.named).count() < FILES => {
                self.last += 1;
                let file = File { named: true, ..File::default() };
                self.files.insert(InodeId(self.last), file);
            }
            60..61 => {
                let pause = self.ms(2_500);
                self.clients[client].paused = Some(self.now + pause);
            }
            61 if self.rng.random_ratio(1, 8) => self.lead(),
            62..75 => self.reap(),
            // Cached open leases get old, or make room for others.
            75..85 => {
                if let Some(file) = self.any_file() {
                    self.clients[client].cache.evict_cached_open_lease(file);
                }
            }
            _ => {}
        }
        for client in 0..CLIENTS {
            if self.clients[client].paused.is_none_or(|until| until <= self.now) {
                self.act(client);
            }
        }
        while let Some(i) = self.net.iter().position(|m| {
            let to_client = matches!(
                m.2,
                Message::Fetched { .. } | Message::WatchReply { .. } | Message::Opened { .. }
            );
            let paused = self.clients[m.1].paused.is_some_and(|until| until > self.now);
            m.0 <= self.now && !(to_client && paused)
        }) {
            let (_, client, message) = self.net.swap_remove(i);
            self.deliver(client, message);
        }
        self.apply()?;
        if self.without == Break::EndsWithLease {
            for c in 0..CLIENTS {
                if !self.leases.has_lease(session(c), self.now) {
                    self.open_leases.remove_session(session(c));
                }
            }
        }
        Ok(())
    }

    /// The leader scans for files that may be deleted.
    fn reap(&mut self) {
        if self.now < self.serves_from {
            return;
        }
        if self.open_leases.needs_prior_term_lease_holders() {
            let all = (0..CLIENTS).map(session);
            let none = self.without == Break::EarlierForgotten;
            self.open_leases.set_prior_term_lease_holders(self.term, all.filter(|_| !none));
        }
        let unnamed = self.files.iter().filter(|f| !f.1.named && !f.1.reaped).map(|f| *f.0);
        for file in unnamed.collect::<Vec<_>>() {
            if self.open_leases.recall_and_check_file_is_unopened(file, |_| ())
                || self.without == Break::NobodyAsked
            {
                let at = self.now + self.ms(100);
                self.reaps.push((at, file));
            }
        }
    }

    /// Applies the commands that are in the log by now.
    fn apply(&mut self) -> Result<(), String> {
        while let Some(i) = self.reaps.iter().position(|r| r.0 <= self.now) {
            let (_, file) = self.reaps.swap_remove(i);
            if let Some(file) = self.files.get_mut(&file) {
                file.reaped = true;
            }
        }
        let goes = |f: &File| f.reaped && f.handles.values().all(|count| *count == 0);
        let gone = self.files.iter().filter(|f| goes(f.1)).map(|f| *f.0);
        for file in gone.collect::<Vec<_>>() {
            for (no, client) in self.clients.iter().enumerate() {
                let uses = |hold: &Hold| matches!(hold, Hold::Leased(_) | Hold::Taking(_));
                if client.open.values().any(|(f, hold)| *f == file && uses(hold)) {
                    return Err(format!("client {no} has file {file} open, which was deleted"));
                }
            }
            self.files.remove(&file);
            self.counts[2] += 1;
        }
        Ok(())
    }

    fn any_file(&mut self) -> Option<InodeId> {
        Vec::from_iter(self.files.keys().copied()).choose(&mut self.rng).copied()
    }

    fn open(&mut self, client: usize) {
        let files: Vec<InodeId> = (0..3).filter_map(|_| self.any_file()).collect();
        let c = &mut self.clients[client];
        let Some(&file) = files.first().filter(|_| c.cache.cache_epoch(0) != 0) else { return };
        self.last += 1;
        if let Some(opened) = c.cache.open_cached(file, self.now, AGE_MAX) {
            c.open.insert(self.last, (file, Hold::Leased(opened.lease)));
            self.counts[3] += 1;
            return;
        }
        let ask = (self.last, c.cache.mark_request_start(self.now));
        c.open.insert(self.last, (file, Hold::Asked));
        self.send(client, Message::Fetch { files, ask });
    }

    fn close(&mut self, client: usize) {
        let locals: Vec<u64> = self.clients[client].open.keys().copied().collect();
        let Some(local) = locals.choose(&mut self.rng) else { return };
        self.close_one(client, *local);
    }

    fn close_all_answered(&mut self, client: usize) {
        let open = self.clients[client].open.iter();
        let answered = open.filter(|(_, (_, hold))| !matches!(hold, Hold::Asked));
        for local in Vec::from_iter(answered.map(|(local, _)| *local)) {
            self.close_one(client, local);
        }
    }

    fn close_one(&mut self, client: usize, local: u64) {
        let c = &mut self.clients[client];
        match c.open.remove(&local) {
            Some((file, Hold::Leased(_) | Hold::Taking(_))) => c.cache.release_open_lease(file),
            Some((file, Hold::Handle)) => self.release(client, file),
            // A client that gives up an open doesn't wait for the reply.
            Some((_, Hold::Asked)) | None => {}
        }
    }

    fn release(&mut self, client: usize, file: InodeId) {
        if let Some(file) = self.files.get_mut(&file)
            && let Some(count) = file.handles.get_mut(&client)
        {
            *count -= 1;
        }
    }

    /// A client sends its call, and asks for handles for recalled files.
    fn act(&mut self, client: usize) {
        let (now, without) = (self.now, self.without);
        let c = &mut self.clients[client];
        if let Some((watch, sent)) = &c.calling
            && now >= *sent + CACHE_LEASE_DURATION
        {
            c.cache.requeue_unacked_lease_returns(watch);
            c.calling = None;
        }
        let mut out = Vec::new();
        let epoch = c.cache.cache_epoch(0);
        for (local, (file, hold)) in &mut c.open {
            if let Hold::Leased(lease) = *hold
                && (lease.cache_epoch != epoch || c.wanted.contains(file))
            {
                *hold = Hold::Taking(lease);
                out.push(Message::Open { file: *file, local: *local });
                if without == Break::HandleComesLater {
                    c.cache.release_open_lease(*file);
                }
            }
        }
        let old = |hold: &Hold| matches!(hold, Hold::Leased(l) | Hold::Taking(l) if l.cache_epoch != epoch);
        if epoch != 0 && !c.open.values().any(|(_, hold)| old(hold)) {
            c.cache.mark_outdated_leases_replaced(epoch);
        }
        if c.calling.is_none() {
            let watch = c.cache.build_watch_call(0);
            c.calling = Some((watch.clone(), now));
            out.push(Message::Watch { watch, sent: now });
        }
        out.into_iter().for_each(|message| self.send(client, message));
    }

    fn deliver(&mut self, client: usize, message: Message) {
        let (now, without) = (self.now, self.without);
        let serves = now >= self.serves_from;
        match message {
            Message::Fetch { mut files, ask } => {
                let own = files[0];
                let may = |f: &File| f.named || without == Break::LeasedWhenUnlinked;
                files.retain(|file| self.files.get(file).is_some_and(may));
                let may = serves && files.first() == Some(&own);
                let lease = may.then(|| self.leases.grant(session(client), &files, now)).flatten();
                files.retain(|f| {
                    lease.is_some_and(|l| {
                        self.open_leases.try_grant(session(client), *f, l.lease_number)
                    })
                });
                self.open_leases.recall_oldest_if_full(|_| ());
                self.send(client, Message::Fetched { files, ask, lease });
            }
            Message::Fetched { files, ask: (local, mut ticket), lease } => {
                let c = &mut self.clients[client];
                // Each request has one reply.
                let Some(&(own, Hold::Asked)) = c.open.get(&local) else { return };
                c.open.remove(&local);
                let Some(lease) = lease else { return };
                if without == Break::UsedUnasked {
                    ticket = c.cache.mark_request_start(now);
                }
                for file in files {
                    if !c.cache.try_store_open_lease(ticket, lease, &leased_file(file)) {
                        continue;
                    }
                    if file == own && !c.open.contains_key(&local) {
                        c.cache
                            .open_under_new_lease(leased_file(file), now)
                            .expect("its open lease is cached");
                        c.open.insert(local, (file, Hold::Leased(lease)));
                        self.counts[0] += 1;
                    }
                    if without == Break::CachedLeaseIsNoUse {
                        c.cache.release_open_lease(file);
                    }
                }
            }
            Message::Watch { mut watch, sent } => {
                if !serves {
                    return;
                }
                if without == Break::NoNumbers {
                    watch.returned_open_leases.iter_mut().for_each(|r| r.1 = u64::MAX);
                }
                self.open_leases
                    .release_returned_leases(session(client), &watch.returned_open_leases);
                let mut answer =
                    self.leases.renew_lease_and_exchange_recalls(session(client), &watch, now);
                if watch.open_leases_granted_in_epoch != 0
                    && watch.open_leases_granted_in_epoch == answer.cache_epoch
                    || without == Break::SettledEarly
                {
                    self.open_leases.release_leases_older_than(session(client), answer.cache_epoch);
                }
                answer.recalled_open_leases =
                    self.open_leases.next_recalls_to_send(session(client));
                self.send(client, Message::WatchReply { watch, sent, answer });
            }
            Message::WatchReply { watch, sent, answer } => {
                let c = &mut self.clients[client];
                if c.calling
                    .as_ref()
                    .is_none_or(|(w, _)| w.watch_call_number != watch.watch_call_number)
                {
                    return;
                }
                c.calling = None;
                c.cache.handle_watch_reply(0, &watch, sent, &answer);
                c.cache.handle_recall_of_open_leases(&answer.recalled_open_leases);
                c.wanted = answer.recalled_open_leases.iter().map(|w| w.0).collect();
            }
            Message::Open { file, local } => {
                let exists = self.files.get_mut(&file).is_some_and(|f| {
                    *f.handles.entry(client).or_default() += 1;
                    true
                });
                self.send(client, Message::Opened { file, local, exists });
            }
            Message::Opened { file, local, exists } => {
                let c = &mut self.clients[client];
                match c.open.get_mut(&local) {
                    Some((_, hold @ Hold::Taking(_))) if exists => {
                        *hold = Hold::Handle;
                        if without != Break::HandleComesLater {
                            c.cache.release_open_lease(file);
                        }
                        self.counts[1] += 1;
                    }
                    _ if exists => self.release(client, file),
                    Some(_) => {
                        c.open.remove(&local);
                        c.cache.release_open_lease(file);
                    }
                    None => {}
                }
            }
        }
    }
}

fn run(seed: u64, without: Break) -> Result<[u64; 4], String> {
    let mut sim = Sim::new(seed, without);
    for _ in 0..4_000 {
        sim.step()?;
    }
    // When all clients have closed all files, all files must be deleted.
    for client in 0..CLIENTS {
        sim.clients[client].paused = None;
        while !sim.clients[client].open.is_empty() {
            sim.close(client);
        }
    }
    sim.files.values_mut().for_each(|f| f.named = false);
    for _ in 0..2_000 {
        sim.now += Duration::from_millis(10);
        for client in 0..CLIENTS {
            sim.act(client);
            while !sim.clients[client].open.is_empty() {
                sim.close(client);
            }
        }
        while let Some(i) = sim.net.iter().position(|m| m.0 <= sim.now) {
            let (_, client, message) = sim.net.swap_remove(i);
            sim.deliver(client, message);
        }
        sim.reap();
        sim.apply()?;
    }
    if sim.files.is_empty() { Ok(sim.counts) } else { Err("files are left".into()) }
}

#[test]
fn no_file_is_deleted_while_a_client_has_it_open() {
    let seeds = seeds_by_form(60, 300);
    let mut counts = [0; 4];
    for seed in seeds.clone() {
        let found = run(seed, Break::Nothing).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        counts.iter_mut().zip(found).for_each(|(c, f)| *c += f);
    }
    println!("seeds {seeds:?}; leased, handles late, gone, cached: {counts:?}");
    assert!(counts.iter().all(|c| *c > (seeds.end - seeds.start) * 10), "{counts:?}");
}

#[test]
fn each_rule_of_it_is_needed() {
    for without in [
        Break::UsedUnasked,
        Break::EarlierForgotten,
        Break::EndsWithLease,
        Break::NoNumbers,
        Break::SettledEarly,
        Break::LeasedWhenUnlinked,
        Break::UsedAfterReturn,
        Break::CachedLeaseIsNoUse,
        Break::HandleComesLater,
        Break::NobodyAsked,
    ] {
        let found = (0..300).find(|seed| run(*seed, without).is_err());
        println!("{without:?}: seed {found:?}");
        assert!(found.is_some(), "{without:?}: no seed fails without this part");
    }
}
