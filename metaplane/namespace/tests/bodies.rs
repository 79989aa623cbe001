//! Bodies and batches (R142, R143). The simulation runs the clients' real queue against the state
//! machine. `flush_interleavings` has bodies under writes, cuts, flushes and faults.

use crate::common::{World, new_file, seeds};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::batch::{Batch, FILES_MAX, Numbers, Queue, Queued, Taken};
use ebb_metaplane_protocol::command::{Command, CommandReply, OpOutcome};
use ebb_metaplane_protocol::op::{Op, Replace};
use ebb_metaplane_protocol::{Attr, FsError, Time};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

const ROOT: InodeId = InodeId::ROOT;
const LANE: (u64, u8) = (1, 0);

/// A new directory that is delegated to a session.
fn own_dir(w: &mut World, s: SessionId, parent: InodeId, name: &str) -> InodeId {
    let dir = w.mkdir(s, parent, name).expect("made");
    assert!(w.put(s, dir, "first", b"", Replace::Nothing).expect("put").1.is_some());
    dir
}

fn body_of(w: &World, inode: InodeId) -> Vec<u8> {
    w.read().grant_view(inode).expect("there").view.body.0
}

struct Client {
    session: SessionId,
    dirs: Vec<InodeId>,
    queue: Queue,
    is_of_token: bool,
    /// The batch in flight, with its request.
    sent: Option<(Taken, Command)>,
    sequence: u64,
    /// What its puts have returned, in their order.
    made: Vec<(InodeId, String, Attr, Vec<u8>)>,
}

impl Client {
    fn new(w: &mut World, name: usize) -> Self {
        let session = w.session();
        let dirs = (0..3).map(|n| own_dir(w, session, ROOT, &format!("{name}-{n}"))).collect();
        let is_of_token = name.is_multiple_of(2);
        Self {
            session,
            dirs,
            queue: Queue::new(is_of_token),
            is_of_token,
            sent: None,
            sequence: 100,
            made: Vec::new(),
        }
    }

    fn put(&mut self, w: &World, rng: &mut StdRng) {
        if !self.queue.has_room(LANE) {
            return self.queue.ask_for_numbers(LANE);
        }
        let (dir, name) = (*self.dirs.choose(rng).expect("three"), self.made.len().to_string());
        let length = *[0, 1, 9, 9, 3_000, Body::BYTES_MAX].choose(rng).expect("lengths");
        let bytes = vec![rng.random(); length];
        let at = Time(w.now + rng.random_range(-1_000..1_000));
        let attr = self.queue.push(LANE, at, &w.attr(dir), new_file(dir, &name, &bytes));
        assert!(self.queue.has_dir(dir) && self.queue.has_name(name.as_bytes()));
        self.made.push((dir, name, attr.expect("it has room"), bytes));
    }

    /// Sends the batch in flight again, or the next one. Returns its request.
    fn send(&mut self) -> Option<Command> {
        if let Some(taken) = self.queue.take() {
            assert!(self.sent.is_none(), "two batches are in flight");
            self.sequence += 1;
            let (session, sequence) = (self.session, Sequence(self.sequence));
            let op = Op::Batch(taken.batch.clone());
            let bytes = codec::encode(&op).len();
            assert!(bytes < if self.is_of_token { 180 << 10 } else { 600 << 10 }, "{bytes}");
            self.sent =
                Some((taken, Command::Client { session, sequence, answered_below: sequence, op }));
        }
        self.sent.as_ref().map(|(_, request)| request.clone())
    }

    /// The number of its files that exist. They must be the first ones, and as it has shown them.
    fn check(&self, w: &World) -> usize {
        let found: Vec<_> = self.made.iter().map(|(dir, name, ..)| w.lookup(*dir, name)).collect();
        let there = found.iter().take_while(|attr| attr.is_ok()).count();
        for (n, (found, (_, _, attr, bytes))) in found.iter().zip(&self.made).enumerate() {
            assert_eq!(found.as_ref().ok(), (n < there).then_some(attr), "file {n} of {there}");
            assert!(n >= there || body_of(w, attr.inode) == *bytes, "file {n}");
        }
        there
    }
}

/// Requests are lost, repeated and late, replies are lost, and clients die at any step.
#[test]
fn a_client_that_dies_leaves_a_beginning_of_its_puts() {
    for seed in seeds(20) {
        println!("seed {seed}");
        let (mut w, mut rng) = (World::new(), StdRng::seed_from_u64(seed));
        let mut clients: Vec<Client> = (0..2).map(|n| Client::new(&mut w, n)).collect();
        let (mut late, mut dead) = (Vec::new(), Vec::new());
        for step in 2..300 {
            let client = &mut clients[rng.random_range(0..2)];
            match rng.random_range(0..100) {
                0..40 => (0..rng.random_range(1..12)).for_each(|_| client.put(&w, &mut rng)),
                40..55 => late.extend(client.send()),
                55..85 => {
                    let Some(request) = client.send() else { continue };
                    let CommandReply::Op(Ok(OpOutcome::Numbers(numbers))) = w.apply(request) else {
                        panic!("a batch was refused");
                    };
                    if let Some((taken, _)) = client.sent.take_if(|_| rng.random_bool(0.8)) {
                        client.queue.ended(&taken, Some(numbers));
                    }
                }
                85..98 => drop(late.choose(&mut rng).map(|request| w.apply(request.clone()))),
                _ => {
                    w.done(Command::EndSessions(vec![client.session]));
                    let there = client.check(&w);
                    dead.push((std::mem::replace(client, Client::new(&mut w, step)), there));
                }
            }
        }
        for client in &mut clients {
            while let Some(request) = client.send() {
                w.apply(request);
                client.queue.ended(&client.sent.take().expect("sent").0, None);
            }
            assert_eq!(client.check(&w), client.made.len());
            assert!(client.dirs.iter().all(|dir| !client.queue.has_dir(*dir)));
        }
        assert!(dead.iter().all(|(client, there)| client.check(&w) == *there), "a late batch");
        assert_eq!(crate::common::check(&w.kv), []);
    }
}

fn batch(files: impl IntoIterator<Item = (u64, InodeId, String, usize)>) -> Op {
    let queued = |(number, dir, name, length): (u64, InodeId, String, usize)| Queued {
        number,
        at: Time(1),
        file: new_file(dir, &name, &vec![7; length]),
    };
    let files = files.into_iter().map(queued).collect();
    Op::Batch(Batch { shard: 0, files, next: 0, wants_numbers: true })
}

fn numbers(w: &mut World, s: SessionId) -> Numbers {
    match w.op(s, batch([])) {
        Ok(OpOutcome::Numbers(numbers)) => numbers,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_batch_with_one_wrong_file_makes_none() {
    let mut w = World::new();
    let (s, other) = (w.session(), w.session());
    let (dir, theirs) = (own_dir(&mut w, s, ROOT, "own"), own_dir(&mut w, other, ROOT, "theirs"));
    let (first, not_own) = (numbers(&mut w, s).0[0].0, numbers(&mut w, other).0[0].0);
    w.op(s, batch([(first, dir, "used".into(), 1)])).expect("made");
    let (good, next) = ((first + 1, dir, "good".to_owned(), 1), first + 2);
    let wrong = [
        (first, dir, "f", 1),
        (first + 1, dir, "f", 1),
        (not_own, dir, "f", 1),
        (u64::MAX, dir, "f", 1),
        (next, theirs, "f", 1),
        (next, ROOT, "f", 1),
        (next, dir, "a/b", 1),
        (next, dir, "f", Body::BYTES_MAX + 1),
    ];
    for (number, parent, name, length) in wrong {
        let refused = w.op(s, batch([good.clone(), (number, parent, name.into(), length)]));
        assert!(refused.is_err() && w.names(dir) == ["first", "used"], "{number} {name}");
    }
    assert!(w.op(s, batch(vec![good.clone(); FILES_MAX + 1])).is_err());
    // A name that exists is not replaced.
    w.op(s, batch([good, (next, dir, "used".into(), 2)])).expect("made");
    assert_eq!(w.attr(w.lookup(dir, "used").expect("there").inode).size, 1);
    assert!(w.names(dir)[3].starts_with("used.conflict-"), "{:?}", w.names(dir));
}

/// Neither a job nor an outage of S3 can fill the voters.
#[test]
fn bodies_are_limited_and_jobs_get_half() {
    let mut w = World::new();
    let (s, large) = (w.session(), vec![1; Body::BYTES_MAX]);
    let job = crate::jobs::begin(&mut w, s, "job", 0).expect("begun").dir;
    for dir in [job, ROOT] {
        let mut put =
            |name: &str, bytes: &[u8]| w.put(s, dir, name, bytes, Replace::Nothing).map(drop);
        let files = (0..5_000).take_while(|n| put(&n.to_string(), &large).is_ok()).count();
        assert_eq!((files * (30 << 10)) >> 20, 127, "MiB beyond 2 KiB of each");
        assert_eq!(put("more", &large), Err(FsError::TooLarge));
        assert_eq!(put("small", &large[..2 << 10]), Ok(()));
    }
    w.truncate(s, w.lookup(ROOT, "0").expect("there").inode, 1).expect("cut");
    w.put(s, ROOT, "more", &large, Replace::Nothing).expect("the cut has made room");
}
