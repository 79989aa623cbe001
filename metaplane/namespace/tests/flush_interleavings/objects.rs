//! Requests of the S3 gateway among those of mounts, flushes and faults (R127, R128).

use super::finish;
use super::run::Run;
use crate::common::*;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::object::{DeleteTarget, Etag, GatewayPutMetadata};
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::{FileKind, FsError};
use rand::RngExt;
use std::collections::HashMap;

/// One request. No directory gets a marker by it.
fn request(r: &mut Run, number: u128) {
    let (s, parent, name) = (r.sessions[0], r.dir(), r.name());
    let was_implied = r.w.attr(parent).is_dir_without_s3_marker;
    let delete = |what| Op::Delete { parent, name: name.into(), what };
    let op = match r.rng.random_range(0..8) {
        0 | 1 => Op::MkdirWithoutMarker { parent, name: name.into(), mode: 0o755, uid: 0, gid: 0 },
        2 => delete(DeleteTarget::File(None)),
        3 | 4 => delete(DeleteTarget::Marker),
        5 => delete(DeleteTarget::Implied),
        _ => {
            let mut f = r.w.reserve(s).expect("room");
            r.w.write(&mut f, 0, b"put").expect("written");
            let etag = Etag { hash: number.to_be_bytes(), part_count: 0 };
            let object = GatewayPutMetadata { etag, encoded_headers: Some(b"a|b".to_vec()) };
            if let Ok(attr) = r.w.put_object(&mut f, parent, name, object) {
                assert_eq!((attr.etag, attr.has_xattrs), (etag, true));
            }
            r.w.close(f).expect("a release never fails");
            delete(DeleteTarget::File(Some(Etag::default())))
        }
    };
    let is_spoilt = matches!(op, Op::Delete { what: DeleteTarget::File(Some(_)), .. });
    assert!(r.w.op(s, op).is_err() || !is_spoilt, "a file with another etag was deleted");
    assert_eq!(r.w.attr(parent).is_dir_without_s3_marker, was_implied);
    r.forget_gone();
}

#[test]
fn an_implied_directory_has_no_marker_and_an_md5_never_has_two_contents() {
    let mut implied = 0;
    for seed in seeds_by_form(20, 400) {
        println!("seed {seed}");
        let (mut r, mut contents) = (Run::new(seed, false), HashMap::new());
        for number in 1..60 {
            request(&mut r, number);
            r.steps(4);
            for (id, key) in r.w.tree() {
                let attr = r.w.attr(id);
                if attr.kind == FileKind::File && attr.etag.is_md5() {
                    let content = &r.w.expected[&id];
                    let first = contents.entry(attr.etag).or_insert_with(|| content.clone());
                    assert_eq!(first, content, "seed {seed}: {key}");
                }
            }
        }
        finish(&mut r);
        implied +=
            r.w.tree().iter().filter(|(id, _)| r.w.attr(*id).is_dir_without_s3_marker).count();
        r.w.check_bucket_but(|attr| attr.is_dir_without_s3_marker);
    }
    assert!(implied > 0 || std::env::var("EBB_SEED").is_ok());
}

#[test]
fn a_put_keeps_its_file_when_its_directory_goes() {
    let mut w = World::new();
    let s = w.session();
    let (dir, mut f) = (w.mkdir(s, InodeId::ROOT, "d").expect("made"), w.reserve(s).expect("room"));
    w.op(s, Op::Rmdir { parent: InodeId::ROOT, name: b"d".to_vec(), caller_uid: None })
        .expect("removed");
    let object = GatewayPutMetadata { etag: Etag::default(), encoded_headers: None };
    assert_eq!(w.put_object(&mut f, dir, "f", object.clone()), Err(FsError::NotFound));
    w.put_object(&mut f, InodeId::ROOT, "f", object).expect("it still gets a name");
}
