//! The reference model: a tree on which calls happen one after the other.

use ebb_dataplane_protocol::{InodeId, Lineage};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, UnixNanos};
use std::collections::BTreeMap;
use std::rc::Rc;

pub(super) type Place = (InodeId, String);
/// The model has no clock. It takes these from the client or the log, whichever has decided them.
pub(super) type Stamps = ([UnixNanos; 3], Etag);

pub(super) fn stamps(attr: &Attr) -> Stamps {
    ([attr.atime, attr.mtime, attr.ctime], attr.etag)
}

/// A call of a program.
#[derive(Clone, Debug)]
pub(super) enum Call {
    /// A file without bytes stays open.
    Make(Place, FileKind, Option<Vec<u8>>),
    /// Writes at the start of an open file, and closes it.
    Close(InodeId, Vec<u8>),
    /// The same with a descriptor of its own.
    Write(InodeId, Vec<u8>),
    Open(InodeId),
    Chmod(InodeId, u32),
    /// `true`: a directory.
    Remove(Place, bool),
    Rename(Place, Place),
    Link(InodeId, Place),
    Lookup(Place),
    Stat(InodeId),
    /// `true`: the program removes all that it finds.
    List(InodeId, bool),
    Sync,
}

impl Call {
    /// The first inode in its arguments.
    pub(super) fn subject(&self) -> InodeId {
        use Call::*;
        match self {
            Make(at, ..) | Remove(at, _) | Rename(at, _) | Lookup(at) => at.0,
            Close(i, _)
            | Write(i, _)
            | Open(i)
            | Chmod(i, _)
            | Link(i, _)
            | Stat(i)
            | List(i, _) => *i,
            Sync => InodeId::ROOT,
        }
    }
}

/// The mode of each new inode.
pub(super) const MODE: u32 = 0o777;

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) kind: FileKind,
    pub(super) mode: u32,
    /// Its own names.
    pub(super) links: u32,
    pub(super) lineage: Lineage,
    pub(super) bytes: Vec<u8>,
    pub(super) names: BTreeMap<String, InodeId>,
    pub(super) stamps: Option<Stamps>,
}

/// A change that a client has answered by itself.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) batch: u64,
    pub(super) call: Call,
    /// What the client has shown of the inode, and of the call's subject.
    pub(super) shown: (Attr, Option<Stamps>),
    /// For a rename: the file that the client has seen at the new name, and what it has shown of
    /// that name's directory.
    pub(super) replaced: Option<(InodeId, Lineage)>,
    pub(super) new_dir_stamps: Option<Stamps>,
}

/// The inodes that have names.
#[derive(Clone, Default)]
pub(super) struct Tree(pub(super) BTreeMap<InodeId, Rc<Node>>);

impl Tree {
    pub(super) fn get(&self, inode: InodeId) -> FsResult<&Node> {
        self.0.get(&inode).map(|node| &**node).ok_or(FsError::Stale)
    }

    pub(super) fn edit(&mut self, inode: InodeId, edit: impl FnOnce(&mut Node)) {
        self.0.get_mut(&inode).map(Rc::make_mut).map(edit);
    }

    pub(super) fn find(&self, place: &Place) -> FsResult<InodeId> {
        let (dir, name) = place;
        self.get(*dir)?.names.get(name).copied().ok_or(FsError::NotFound)
    }

    pub(super) fn is_dir(&self, inode: InodeId) -> bool {
        self.get(inode).is_ok_and(|node| node.kind == FileKind::Directory)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = (Place, InodeId)> {
        self.0
            .iter()
            .flat_map(|(dir, n)| n.names.iter().map(|(name, i)| ((*dir, name.clone()), *i)))
    }

    /// An inode, and all below it.
    pub(super) fn below(&self, top: InodeId) -> Vec<InodeId> {
        let next = self.get(top).into_iter().flat_map(|node| node.names.values());
        next.flat_map(|inode| self.below(*inode)).chain([top]).collect()
    }

    fn may_remove(&self, inode: InodeId, is_dir: bool) -> FsResult<()> {
        match (is_dir, self.is_dir(inode)) {
            (true, false) => Err(FsError::NotDirectory),
            (false, true) => Err(FsError::IsDirectory),
            _ if self.get(inode)?.names.is_empty() => Ok(()),
            _ => Err(FsError::NotEmpty),
        }
    }

    /// The right result of a call.
    pub(super) fn result(&self, call: &Call) -> FsResult<()> {
        self.get(call.subject())?;
        match call {
            Call::Make(at, ..) | Call::Link(_, at) if self.get(at.0)?.names.contains_key(&at.1) => {
                Err(FsError::Exists)
            }
            Call::Remove(at, is_dir) => self.may_remove(self.find(at)?, *is_dir),
            Call::Lookup(at) => self.find(at).map(drop),
            Call::Rename(from, to) => match (self.find(from)?, self.get(to.0)?.names.get(&to.1)) {
                (new, _) if self.below(new).contains(&to.0) => Err(FsError::Invalid("loop".into())),
                (_, Some(old)) if self.below(*old).contains(&from.0) => Err(FsError::NotEmpty),
                (new, Some(old)) if *old != new => self.may_remove(*old, self.is_dir(new)),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn name(&mut self, at: &Place, inode: InodeId) {
        self.unname(at);
        self.edit(at.0, |dir| _ = dir.names.insert(at.1.clone(), inode));
        self.edit(inode, |node| node.links += 1);
    }

    fn unname(&mut self, at: &Place) {
        let Ok(inode) = self.find(at) else { return };
        self.edit(at.0, |dir| _ = dir.names.remove(&at.1));
        self.edit(inode, |node| node.links -= 1);
        self.0.retain(|_, node| node.links > 0);
    }

    /// The first free name for a file that has lost `at` to another tool.
    fn conflict_place(&self, at: &Place, file: InodeId) -> Place {
        let first = format!("{}.conflict-{:x}", at.1, file.0);
        let names = [first.clone()].into_iter().chain((1..).map(|n| format!("{first}-{n}")));
        let mut places = names.map(|name| (at.0, name));
        places.find(|place| self.find(place).is_err()).expect("the names never end")
    }

    /// Carries out a call that has succeeded. `new`: the inode that it makes.
    pub(super) fn apply(&mut self, call: &Call, new: InodeId) {
        match call {
            Call::Make(at, kind, bytes) => {
                let (mut at, kind, bytes) = (at.clone(), *kind, bytes.clone().unwrap_or_default());
                if self.find(&at).is_ok() {
                    at = self.conflict_place(&at, new);
                }
                let (links, names, stamps) = Default::default();
                let node =
                    Node { kind, mode: MODE, links, lineage: Lineage(1), bytes, names, stamps };
                self.0.insert(new, node.into());
                self.name(&at, new);
            }
            Call::Close(file, bytes) | Call::Write(file, bytes) => self.edit(*file, |node| {
                node.bytes.splice(..bytes.len().min(node.bytes.len()), bytes.clone());
            }),
            Call::Chmod(inode, mode) => self.edit(*inode, |node| node.mode = *mode),
            Call::Remove(at, _) => self.unname(at),
            Call::Link(file, at) => self.name(at, *file),
            Call::Rename(from, to) if self.find(from) != self.find(to) => {
                self.name(to, self.find(from).expect("the rename has succeeded"));
                self.unname(from);
            }
            _ => {}
        }
    }

    /// The same for a queued change. The change of another tool counts as the later one.
    pub(super) fn apply_queued(&mut self, queued: &Queued) {
        let Queued { call, shown: (attr, subject), .. } = queued;
        let is_same = self.get(attr.inode).is_ok_and(|node| node.lineage == attr.object_lineage);
        let counts = match call {
            Call::Make(at, ..) => self.is_dir(at.0),
            Call::Remove(at, _) => {
                is_same && self.result(call).and(self.find(at)) == Ok(attr.inode)
            }
            Call::Rename(from, to) => return self.apply_queued_rename(queued, from.0, to.clone()),
            _ => is_same,
        };
        if counts {
            self.apply(call, attr.inode);
            self.edit(call.subject(), |node| node.stamps = *subject);
            self.edit(attr.inode, |node| node.stamps = Some(stamps(attr)));
        }
    }

    /// Moves the client's file, whichever name it has in `dir`, and replaces no other tool's file.
    fn apply_queued_rename(&mut self, queued: &Queued, dir: InodeId, mut to: Place) {
        let (attr, subject) = &queued.shown;
        let from = self.names().find(|(at, inode)| at.0 == dir && *inode == attr.inode);
        let Some((from, inode)) = from else { return };
        if self.find(&to).is_ok_and(|old| Some((old, self.0[&old].lineage)) != queued.replaced) {
            to = self.conflict_place(&to, inode);
        }
        self.edit(dir, |node| node.stamps = *subject);
        self.edit(to.0, |node| node.stamps = queued.new_dir_stamps);
        self.edit(inode, |n| n.stamps = (n.lineage == attr.object_lineage).then(|| stamps(attr)));
        self.apply(&Call::Rename(from, to), inode);
    }

    pub(super) fn check_attr(&self, a: &Attr, with_stamps: bool, source: &str) {
        let n = self.get(a.inode).unwrap_or_else(|_| panic!("{source} has a removed inode: {a:?}"));
        let dirs = n.names.values().chain([&a.inode]).filter(|inode| self.is_dir(**inode)).count();
        let right = (n.kind, n.mode, n.links + dirs as u32, n.bytes.len() as u64);
        assert_eq!(
            (a.kind, a.mode, a.nlink, a.size),
            right,
            "{source} has wrong attributes: {a:?}"
        );
        if let Some(right) = n.stamps.filter(|_| with_stamps) {
            assert_eq!(stamps(a), right, "{source} has wrong times or a wrong etag: {a:?}");
        }
    }
}
