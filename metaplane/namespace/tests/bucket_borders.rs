//! No record of one bucket ends up in another one, or outlives its bucket (R239, R242). `World`
//! checks the tables after each command.

use crate::common::{World, dump};
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::buckets::{AddedBucket, BucketCommand};
use ebb_metaplane_protocol::command::Command;
use ebb_metaplane_protocol::dump::DumpLoadStep;
use ebb_metaplane_protocol::flush::MultipartUploadRef;

const BUCKET: BucketId = BucketId(5);

/// Returns a cluster that is adding `BUCKET` at `/models`, and that directory.
fn world_with_reserved_bucket() -> (World, InodeId) {
    let mut w = World::new();
    w.done(Command::Bucket(BucketCommand::Reserve(AddedBucket {
        id: BUCKET,
        directory: "models".into(),
        config_json: String::new(),
        is_read_only: false,
        prefix_bytes: 0,
        is_unverified: false,
    })));
    let dir = w.read().bucket_record(BUCKET).expect("readable").expect("reserved").dir;
    (w, dir)
}

#[test]
fn an_older_dump_puts_no_file_into_an_added_bucket() {
    let mut old = World::new();
    let session = old.session();
    for name in ["models", "other"] {
        let dir = old.mkdir(session, InodeId::ROOT, name).expect("a new name");
        old.mkdir(session, dir, "below").expect("a new name");
    }
    let (mut new, models) = world_with_reserved_bucket();
    new.done(Command::Load(DumpLoadStep::Begin, Vec::new()));
    new.done(Command::Load(DumpLoadStep::Records, dump(&old.kv, 10)));
    new.done(Command::Load(DumpLoadStep::End, Vec::new()));
    assert!(new.tree_below(models, "").is_empty());
    assert!(new.tree().iter().any(|(_, path)| path == "other/below/"));
}

#[test]
fn no_upload_outlives_its_bucket() {
    let (mut w, _) = world_with_reserved_bucket();
    let upload = MultipartUploadRef { key: BUCKET.qualify_key("big"), upload_id: "1".into() };
    let count = |w: &World| w.read().unfinished_multipart_uploads(9).expect("readable").len();
    w.done(Command::UploadBegun(upload.clone()));
    assert_eq!(count(&w), 1);
    w.done(Command::Bucket(BucketCommand::Drain(BUCKET)));
    w.done(Command::Bucket(BucketCommand::Forget {
        bucket: BUCKET,
        unlinked_files: Vec::new(),
        gives_up_changes: true,
    }));
    w.done(Command::UploadBegun(upload));
    assert_eq!((count(&w), w.read().bucket_record(BUCKET)), (0, Ok(None)));
}
