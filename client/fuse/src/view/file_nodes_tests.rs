//! Tests of [`FileNodes`]: its rules one by one, and a seeded attack by a model of the kernel.

use super::file_nodes::{FileNodes, NewOpen, Refused};
use crate::view::nodes::{home_node_id, possible_fuse_node_ids};
use ebb_client::{Attr, FileHandle, FileKind, InodeId, UnixNanos};
use ebb_dataplane_protocol::{Incarnation, Lineage};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A file, its nodes, and a clock.
struct File {
    attr: Attr,
    nodes: FileNodes,
    now: Instant,
}

impl File {
    fn new() -> Self {
        let blank = Attr::blank(InodeId::new(7, Incarnation(1), 8), FileKind::File);
        let attr = Attr { size: 1 << 20, nlink: 1, object_lineage: Lineage(1), ..blank };
        Self { nodes: FileNodes::new(&attr), attr, now: Instant::now() }
    }

    fn lookup(&mut self) -> u64 {
        self.nodes.current_node(&self.attr, self.now)
    }

    /// Opens for reading, and offers the handle's number as a backing id.
    fn read(&mut self, node: u64, handle: u32) -> Result<Option<u32>, Refused> {
        let open =
            NewOpen { node, handle: FileHandle(handle.into()), only_reads: true, is_repeat: false };
        self.nodes.open(open, &self.attr, Some(handle), self.now)
    }

    /// Freezes the current node, and returns it.
    fn freeze(&mut self, handle: u32) -> u64 {
        let node = self.lookup();
        assert_eq!(self.read(node, handle), Ok(Some(handle)));
        node
    }

    fn reserve(&mut self, node: u64) -> Result<(), Refused> {
        self.nodes.reserve(node, false, &self.attr, self.now)
    }

    fn check(&mut self, node: u64) -> Result<(), Refused> {
        self.nodes.check(node, &self.attr, self.now)
    }

    fn change(&mut self) {
        self.attr.etag = self.attr.etag.derive_after_write(self.attr.inode, UnixNanos(1));
    }

    fn wait(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }
}

#[test]
fn readers_share_one_backing_id_until_the_last_close() {
    let mut file = File::new();
    let node = file.freeze(1);
    assert_eq!(file.read(node, 2), Ok(Some(1)));
    assert_eq!([1, 2].map(|handle| file.nodes.close(FileHandle(handle))), [None, Some(1)]);
    assert!(file.nodes.expire(file.now) && file.nodes.to_saved().is_none());
}

#[test]
fn no_reader_freezes_a_node_before_a_refused_writers_repeat() {
    let mut file = File::new();
    let frozen = file.freeze(1);
    assert_eq!(file.reserve(frozen), Err(Refused));
    let free = file.lookup();
    assert_ne!(free, frozen);
    assert_eq!(file.read(free, 2), Ok(None));
    file.nodes.close(FileHandle(2));
    assert_eq!(file.reserve(free), Ok(()));
    file.wait(10);
    assert_eq!(file.read(free, 3), Ok(None), "the writer's open is under way");
}

#[test]
fn only_a_change_of_the_bytes_outdates_a_frozen_node() {
    let mut file = File::new();
    let node = file.freeze(1);
    (file.attr.mode, file.attr.nlink, file.attr.ctime) = (0o600, 0, UnixNanos(9));
    file.attr.is_dirty = true;
    assert_eq!((file.check(node), file.lookup()), (Ok(()), node));
    assert_eq!(file.nodes.check_lock(node, &file.attr, file.now), Err(Refused), "it is dirty");
    let changes: [fn(&mut File); 4] = [
        File::change,
        |file| file.attr.size += 1,
        |file| file.attr.object_lineage.0 += 1,
        |file| file.nodes.record_write(),
    ];
    for change in changes {
        let mut file = File::new();
        let node = file.freeze(1);
        change(&mut file);
        assert_ne!(file.lookup(), node);
        assert_eq!((file.check(node), file.read(node, 2)), (Err(Refused), Err(Refused)));
    }
}

#[test]
fn the_last_free_node_is_never_frozen() {
    let mut file = File::new();
    let count = possible_fuse_node_ids(file.attr.inode).count() as u32;
    for handle in 1..count {
        file.freeze(handle);
        file.change();
        file.lookup();
        file.wait(10);
    }
    let last = file.lookup();
    assert_eq!((file.read(last, count), file.reserve(last)), (Ok(None), Ok(())));
}

#[test]
fn a_pinned_node_becomes_current_although_it_tries_all_the_time() {
    let mut file = File::new();
    let pinned = file.freeze(1);
    file.change();
    assert_eq!(file.read(pinned, 2), Err(Refused));
    file.nodes.close(FileHandle(1));
    for _ in 0..10 {
        assert_eq!(file.read(pinned, 2), Err(Refused));
        file.wait(1);
    }
    assert_eq!((file.read(pinned, 2), file.lookup()), (Ok(None), pinned));
}

#[test]
fn the_opens_of_a_replaced_object_keep_their_node_to_themselves() {
    let mut file = File::new();
    let old = file.nodes.create(FileHandle(1), &file.attr, file.now);
    file.attr.object_lineage.0 += 1;
    assert_eq!(file.read(old, 2), Err(Refused));
    let saved = file.nodes.to_saved().expect("a record");
    file.nodes = FileNodes::from_saved(saved, file.now);
    assert_eq!(file.nodes.inherit(FileHandle(1), Lineage(1)), Some(old));
    assert_ne!(file.lookup(), old);
}

#[test]
fn a_create_that_finds_a_frozen_file_gets_another_node() {
    let mut file = File::new();
    let frozen = file.freeze(1);
    assert_ne!(file.nodes.create(FileHandle(2), &file.attr, file.now), frozen);
}

#[test]
fn the_opens_of_a_frozen_node_are_bounded() {
    let mut file = File::new();
    let node = file.freeze(1);
    let refused = (2..10_000).find(|handle| file.read(node, *handle).is_err()).expect("a bound");
    let free = file.lookup();
    assert_eq!(file.read(free, refused), Ok(None));
}

/// The next step of a program's open.
#[derive(Clone, Copy)]
enum Step {
    Lookup,
    Reserve(u64),
    Open(u64),
    Close,
}

#[derive(Clone, Copy)]
struct Program {
    step: Step,
    writes: bool,
    is_repeat: bool,
    /// The file's version when the call began.
    version: u64,
}

/// The file, a kernel, and the programs on it. A program's number is its file handle.
struct Crowd {
    file: File,
    version: u64,
    programs: BTreeMap<u64, Program>,
    /// The node and the backing id of each open that the kernel has.
    opens: BTreeMap<u64, (u64, Option<u32>)>,
    /// The version in each backing file that is registered.
    backing_files: BTreeMap<u32, u64>,
    frozen_opens: u32,
    refusals: u32,
}

impl Crowd {
    fn change(&mut self) {
        self.file.change();
        self.version += 1;
    }

    /// Replaces the server. The kernel resends what is under way.
    fn take_over(&mut self) {
        let File { attr, nodes, now } = &mut self.file;
        let saved = nodes.to_saved();
        *nodes = saved.map_or_else(|| FileNodes::new(attr), |s| FileNodes::from_saved(s, *now));
        for (handle, (node, id)) in &self.opens {
            let inherited = nodes.inherit(FileHandle(*handle), attr.object_lineage);
            assert_eq!(inherited, id.is_none().then_some(*node));
        }
        for program in self.programs.values_mut().filter(|program| program.writes) {
            if let Step::Open(node) = program.step {
                program.step = Step::Reserve(node);
            }
        }
    }

    fn open(&mut self, handle: u64, node: u64, program: Program) -> Result<Step, Refused> {
        let (Program { writes, is_repeat, .. }, File { attr, nodes, now }) =
            (program, &mut self.file);
        let open = NewOpen { node, handle: FileHandle(handle), only_reads: !writes, is_repeat };
        let offer = (!handle.is_multiple_of(8)).then_some(handle as u32);
        let decision = nodes.open(open, attr, offer, *now);
        if writes {
            nodes.end_reservation(node);
            assert_eq!(decision, Ok(None), "a writer is refused after its effect");
        }
        let id = decision?;
        if let Some(id) = id {
            self.backing_files.extend(offer.filter(|new| *new == id).map(|id| (id, self.version)));
            assert!(self.backing_files[&id] >= program.version, "old bytes");
            self.frozen_opens += 1;
        }
        for (other_node, other_id) in self.opens.values() {
            assert!(*other_node != node || *other_id == id, "EIO");
            assert!(other_id.or(id).is_some() || *other_node == node, "two page caches");
        }
        self.opens.insert(handle, (node, id));
        Ok(Step::Close)
    }

    fn step(&mut self, handle: u64) {
        let Some(mut program) = self.programs.remove(&handle) else { return };
        let next = match program.step {
            Step::Lookup if program.writes => Ok(Step::Reserve(self.file.lookup())),
            Step::Lookup => Ok(Step::Open(self.file.lookup())),
            Step::Reserve(node) => self.file.reserve(node).map(|()| Step::Open(node)),
            Step::Open(node) => self.open(handle, node, program),
            Step::Close => {
                if let Some((node, Some(id))) = self.opens.remove(&handle) {
                    let is_outdated = self.backing_files[&id] < self.version;
                    assert_eq!(self.file.check(node).is_err(), is_outdated, "fstat");
                }
                if program.writes {
                    self.change();
                }
                let closed = self.file.nodes.close(FileHandle(handle));
                closed.and_then(|id| self.backing_files.remove(&id));
                return;
            }
        };
        program.step = next.unwrap_or_else(|Refused| {
            assert!(!std::mem::replace(&mut program.is_repeat, true), "a program gets ESTALE");
            self.refusals += 1;
            Step::Lookup
        });
        self.programs.insert(handle, program);
    }
}

#[test]
fn a_crowd_gets_no_error_and_no_old_byte() {
    let (mut frozen_opens, mut refusals) = (0, 0);
    for seed in 0..300 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut crowd = Crowd {
            file: File::new(),
            version: 0,
            programs: BTreeMap::new(),
            opens: BTreeMap::new(),
            backing_files: BTreeMap::new(),
            frozen_opens: 0,
            refusals: 0,
        };
        let programs_max = rng.random_range(2..7);
        for handle in 1..5_000 {
            crowd.file.now += Duration::from_millis(20);
            let running = Vec::from_iter(crowd.programs.keys().copied());
            match rng.random_range(0..400) {
                0 => crowd.take_over(),
                1 => crowd.change(),
                n if running.is_empty() || n < 100 && running.len() < programs_max => {
                    let (writes, version) = (rng.random_range(0..10) == 0, crowd.version);
                    let program = Program { step: Step::Lookup, writes, is_repeat: false, version };
                    crowd.programs.insert(handle, program);
                }
                _ => crowd.step(running[rng.random_range(0..running.len())]),
            }
            if crowd.file.nodes.expire(crowd.file.now) {
                crowd.file.nodes = FileNodes::new(&crowd.file.attr);
            }
        }
        while let Some(handle) = crowd.programs.keys().next().copied() {
            crowd.step(handle);
        }
        assert!(crowd.backing_files.is_empty(), "a backing id is left");
        crowd.file.wait(10);
        assert!(crowd.file.nodes.expire(crowd.file.now), "the file stays in the table");
        (frozen_opens, refusals) = (frozen_opens + crowd.frozen_opens, refusals + crowd.refusals);
    }
    assert!(frozen_opens > 1_000 && refusals > 1_000, "{frozen_opens} frozen, {refusals} refused");
}

#[test]
fn a_file_begins_with_the_node_that_the_first_release_gives_it() {
    let mut file = File::new();
    file.attr.object_lineage = Lineage(3);
    let third = possible_fuse_node_ids(file.attr.inode).nth(2);
    assert_eq!(Some(home_node_id(file.attr.inode, Lineage(3))), third);
    assert_eq!(Some(FileNodes::new(&file.attr).current_node(&file.attr, file.now)), third);
}
