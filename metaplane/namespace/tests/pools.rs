//! Directories whose files have another number of copies (PROTOCOL R61).

use crate::common::{World, attrs_of, check, dump, is_again, load};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::command::Command;
use ebb_metaplane_protocol::flush::{AttrsFromS3Object, DirEntryFromS3, ListedS3Object};
use ebb_metaplane_protocol::{FsError, FsResult};

const ROOT: InodeId = InodeId::ROOT;
const THREE_TWO: ReplicationPolicy = ReplicationPolicy { replica_count: 3, min_in_sync: 2 };

fn set(w: &mut World, inode: InodeId, value: Option<&str>) -> FsResult<()> {
    w.set_xattr(inode, "user.ebb.replicas", value.map(str::as_bytes))
}

fn map(w: &World) -> ClusterMap {
    w.read().cluster_map().expect("readable")
}

/// The copies of a file's data.
fn copies(w: &World, inode: InodeId) -> Option<ReplicationPolicy> {
    let map = map(w);
    let (pg, entry) = map.pg_of(inode, ChunkIndex(0)).expect("its group is in the map");
    let copies = map.replication_policy(pg);
    assert_eq!(entry.min_in_sync.max(1), copies.map_or(1, |c| c.min_in_sync));
    copies
}

#[test]
fn files_have_the_copies_of_the_directory_that_they_are_made_in() {
    let mut w = World::new();
    let s = w.session();
    let nodes = [1, 2].map(|store| crate::members::register(&mut w, store, 1));
    for pg in 0..64 {
        let members = vec![nodes[usize::from(pg % 2)]];
        w.done(Command::SetPg { pg: PgId(pg), from: PgEpoch(0), members });
    }
    let d = w.mkdir(s, ROOT, "d").expect("made");
    let before = w.put_file(s, d, "before", b"data");
    let version = map(&w).version;
    set(&mut w, d, Some("3/2")).expect("set");
    let after = w.put_file(s, d, "after", b"data");
    assert_eq!((copies(&w, before), copies(&w, after)), (None, Some(THREE_TWO)));
    // Its groups serve at once, on the same cores as the cluster's groups.
    let now = map(&w);
    assert!(now.version > version);
    assert_eq!(now.pgs_in_use().count(), 128);
    for (pg, entry) in now.pgs_in_use().skip(64) {
        let like = usize::from(pg.0 % 64);
        assert_eq!((entry.primary(), entry.epoch), (now.pgs[like].primary(), PgEpoch(1)));
        assert_eq!(
            (entry.since_map_version, now.replica_count_or_default(pg, 1)),
            (now.version, 3)
        );
    }
    // The cluster's own setting doesn't change them.
    w.done(Command::SetReplication { replicas: 2, min_in_sync: 1 });
    assert_eq!(copies(&w, after), Some(THREE_TWO));
    // New directories inherit the policy. Files keep the copies that they were made with.
    let below = w.mkdir(s, d, "below").expect("made");
    set(&mut w, d, None).expect("removed");
    let late = w.put_file(s, below, "late", b"data");
    assert_eq!(copies(&w, late), Some(THREE_TWO));
    let other = w.put_file(s, d, "other", b"data");
    assert_eq!(copies(&w, other), None);
    w.rename(s, (below, "late"), (ROOT, "late")).expect("renamed");
    assert_eq!(copies(&w, late), Some(THREE_TWO));
    // Setting the same value again needs no new groups.
    let version = map(&w).version;
    set(&mut w, d, Some("3/2")).expect("set");
    assert_eq!(map(&w).version, version);
    w.settle_all();
    w.check_bucket();
}

#[test]
fn invalid_settings_are_refused() {
    let mut w = World::new();
    let s = w.session();
    let f = w.put_file(s, ROOT, "f", b"data");
    let d = w.mkdir(s, ROOT, "d").expect("made");
    let before = map(&w);
    for (inode, value) in [(f, "2"), (ROOT, "2"), (d, "6"), (d, "2/3"), (d, "")] {
        assert!(matches!(set(&mut w, inode, Some(value)), Err(FsError::Invalid(_))), "{value}");
    }
    assert_eq!(map(&w), before);
    // Writes would never find enough copies.
    w.done(Command::SetDesiredNodes(2));
    assert!(
        matches!(set(&mut w, d, Some("3/3")), Err(FsError::Invalid(why)) if why.contains("2 nodes"))
    );
    set(&mut w, d, Some("3/2")).expect("set");
}

fn world_with_groups(pg_count: u16) -> World {
    let mut w = World::new();
    w.kv.0.clear();
    w.done(Command::Format {
        cluster: ClusterId(7),
        pg_count,
        incarnation: Incarnation(1),
        lists_root_from_s3: false,
        access: Default::default(),
        root_xattrs: Vec::new(),
    });
    w
}

#[test]
fn a_directory_has_its_copies_with_any_number_of_groups() {
    for pg_count in [1, 256, 257, 4096] {
        let mut w = world_with_groups(pg_count);
        let s = w.session();
        let d = w.mkdir(s, ROOT, "d").expect("made");
        set(&mut w, d, Some("3/2")).expect("set");
        let f = w.put_file(s, d, "f", b"data");
        let map = map(&w);
        let (pg, entry) = map.pg_of(f, ChunkIndex(0)).expect("its pool is in the map");
        assert_eq!((map.replica_count_or_default(pg, 1), entry.min_in_sync), (3, 2));
        assert_eq!(map.pgs_in_use().count(), usize::from(pg_count + pg_count.min(256)));
    }
}

/// R210: an update brings each earlier map up to date, and has only the groups that changed.
#[test]
fn a_change_of_one_group_sends_and_rewrites_little_of_a_large_map() {
    let mut w = world_with_groups(4096);
    w.done(Command::SetReplication { replicas: 2, min_in_sync: 2 });
    let mut maps = vec![ClusterMap::default(), map(&w)];
    for pg in [0, 63, 64, 4095, 2000].map(PgId) {
        let (version, records) = (map(&w).version, w.kv.0.clone());
        // This command changes a group without raising the map's version.
        w.done(Command::PgMoving(PgId(pg.0 ^ 1)));
        maps.push(map(&w));
        w.done(Command::CancelPgMove { pg, from: PgEpoch(0) });
        let update = w.read().map_update(version).expect("readable");
        assert_eq!((update.pgs.len(), update.nodes), (2, None));
        let written = w.kv.0.iter().filter(|(k, v)| records.get(*k) != Some(*v));
        assert!(written.map(|(_, v)| v.len()).sum::<usize>() < 8 << 10);
        maps.push(map(&w));
    }
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    set(&mut w, d, Some("3")).expect("set");
    for old in maps {
        let update = w.read().map_update(old.version).expect("readable");
        assert_eq!(old.updated(update), Some(map(&w)), "from version {}", old.version);
    }
    assert_eq!(w.read().map_update(map(&w).version).expect("readable").pgs, []);
}

/// Files that a client makes under a delegation belong to no directory's pool. So a directory with
/// a policy isn't delegated, and a policy can't be set during a delegation.
#[test]
fn a_directory_that_asks_for_copies_is_never_delegated() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    assert!(w.delegate(s, d));
    assert!(is_again(&set(&mut w, d, Some("2"))));
    w.give_back(s, d);
    set(&mut w, d, Some("2")).expect("set");
    assert!(!w.delegate(s, d));
}

#[test]
fn a_policy_comes_back_from_the_bucket_and_from_a_dump() {
    let mut w = World::new();
    let s = w.session();
    let d = w.mkdir(s, ROOT, "d").expect("made");
    set(&mut w, d, Some("3/2")).expect("set");
    w.put_file(s, d, "f", b"data");
    w.settle_all();
    let records = dump(&w.kv, 100);
    let (kv, _) = load(&records, 2);
    assert_eq!((dump(&kv, 100), check(&kv)), (records, vec![]));

    // Another cluster finds the directory, and a file in it.
    let marker = w.bucket.objects["d/"].clone();
    let mut w = World::format(true);
    let entry = |name: &str, s3_object: Option<ListedS3Object>, attrs: AttrsFromS3Object| {
        DirEntryFromS3 { name: name.into(), s3_object, attrs }
    };
    let found = |w: &mut World, dir, entry| {
        let listed_at = w.read().last_applied_command_sequence().expect("readable");
        w.done(Command::Ingest {
            dir,
            command_sequence_at_listing: listed_at,
            entries: vec![entry],
            page: None,
        });
    };
    let object = ListedS3Object { key: "d/".into(), etag: marker.etag.clone(), size: 0 };
    found(&mut w, ROOT, entry("d", Some(object), attrs_of(&marker)));
    let d = w.lookup(ROOT, "d").expect("found").inode;
    let plain =
        AttrsFromS3Object { kind: ebb_metaplane_protocol::FileKind::File, ..attrs_of(&marker) };
    let object = ListedS3Object { key: "d/f".into(), etag: "e".into(), size: 4 };
    found(&mut w, d, entry("f", Some(object), plain.clone()));
    let f = w.lookup(d, "f").expect("found").inode;
    assert_eq!(copies(&w, f), Some(THREE_TWO));
    // A directory that exists only because of an object below it.
    let bare = AttrsFromS3Object {
        kind: ebb_metaplane_protocol::FileKind::Directory,
        optional_attrs: ebb_metaplane_protocol::flush::OptionalObjectAttrs::None,
        is_from_head_request: false,
        ..plain
    };
    let whole = AttrsFromS3Object { is_from_head_request: true, ..bare.clone() };
    let s = w.session();
    // One is found by a lookup, the other by a listing, after which its attributes are read.
    for (name, shown) in [("looked-up", &whole), ("listed", &bare)] {
        found(&mut w, d, entry(name, None, shown.clone()));
        let below = w.lookup(d, name).expect("found").inode;
        w.done(Command::SetIngestAttrs(vec![(below, String::new(), whole.clone())]));
        let new = w.put_file(s, below, "new", b"data");
        assert_eq!(copies(&w, new), Some(THREE_TWO), "{name}");
    }
}

/// The map's version and the open pools are also in counters, so that the whole map needn't be
/// read. States of earlier versions lack these counters: then the map is used.
#[test]
fn notes_on_the_map_may_be_missing_and_not_wrong() {
    let mut w = World::new();
    let s = w.session();
    crate::members::register(&mut w, 1, 1);
    let d = w.mkdir(s, ROOT, "d").expect("made");
    set(&mut w, d, Some("3/2")).expect("set");
    w.put_file(s, d, "before", b"data");
    let (version, all) = (map(&w).version, w.kv.0.len());
    w.kv.0.retain(|k, _| !matches!(k[..], [b'M', 32 | 33]));
    assert_eq!(w.kv.0.len(), all - 2);
    assert_eq!(w.read().map_version().expect("readable"), version);
    let file = w.put_file(s, d, "after", b"data");
    assert_eq!(copies(&w, file), Some(THREE_TWO));
    let grant = w.read().make_read_grant_for_leader(file).expect("a grant");
    assert_eq!((grant.min_map_version, map(&w).version), (version, version));
    assert_eq!(check(&w.kv), []);
    w.kv.0.insert(vec![b'M', 32], (version.0 + 1).to_le_bytes().to_vec());
    assert!(check(&w.kv).iter().any(|f| f.description.contains("version")));
}
