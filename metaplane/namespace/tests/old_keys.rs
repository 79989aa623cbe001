//! The search for the old keys of a path costs the leader little at a time (R264).

use crate::common::World;
use ebb_dataplane_protocol::InodeId;
use ebb_namespace::S3KeyScan;
use std::cell::Cell;

#[test]
fn a_step_of_a_flush_examines_few_keys_however_many_deletes_are_pending() {
    let mut w = World::new();
    let session = w.session();
    let [own, other] =
        ["own", "other"].map(|name| w.mkdir(session, InodeId::ROOT, name).expect("a new name"));
    let files = Vec::from_iter((0..94).map(|n| (other, n.to_string())).chain([(own, "f".into())]));
    for (dir, name) in &files {
        w.put_file(session, *dir, name, b"x");
    }
    w.settle_all();
    for (dir, name) in &files {
        w.unlink(session, *dir, name).expect("removed");
    }
    let (mut scan, mut found, mut steps) = (S3KeyScan::default(), Vec::new(), Vec::new());
    while !scan.is_done {
        let examined = Cell::new(0);
        let is_chosen = |key: &str| {
            examined.set(examined.get() + 1);
            key.starts_with("own/")
        };
        found
            .extend(w.read().next_deletes_of_subtree(&mut scan, own, is_chosen, 10).expect("read"));
        steps.push(examined.get());
    }
    assert_eq!(found, ["own/f"]);
    assert_eq!(steps, [10, 10, 10, 10, 10, 10, 10, 10, 10, 5]);
}
