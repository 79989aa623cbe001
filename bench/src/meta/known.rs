//! Makes a large namespace to measure in: names of files as a bucket might have them, loaded like
//! `ebb meta load` does it.

use super::clients::{TIMEOUT, failed};
use super::{Known, Plan};
use crate::BenchError;
use ebb_metaplane_protocol::dump::{
    DUMP_RECORDS_PER_PAGE_MAX, DumpLoadStep, DumpRecord, DumpedS3Object,
};
use ebb_metaplane_protocol::xattr::{S3_REVALIDATION_INTERVAL_XATTR, encode_xattrs};
use ebb_metaplane_protocol::{AdminCall, FileKind, Request, UnixNanos};
use ebb_rpc::MetaClient;
use std::time::Instant;

/// Files per directory.
const FILES: u64 = 1_000;
const FILE_BYTES: u64 = 100_000;
/// The directory above all of them.
const TOP: &str = "ebb-bench-known";

fn record(path: String, kind: FileKind) -> DumpRecord {
    let size = if kind == FileKind::File { FILE_BYTES } else { 0 };
    let slash = if kind == FileKind::File { "" } else { "/" };
    let object = DumpedS3Object {
        key: format!("{path}{slash}"),
        etag: format!("{:032x}", ebb_dataplane_protocol::crc32c(path.as_bytes())),
        length: size,
        valid: size,
    };
    DumpRecord {
        path,
        kind,
        mode: if kind == FileKind::File { 0o644 } else { 0o755 },
        uid: 0,
        gid: 0,
        size,
        atime: UnixNanos(0),
        mtime: UnixNanos(0),
        ctime: UnixNanos(0),
        target: Vec::new(),
        object: Some(object),
        unseen: false,
        dirty: false,
        unstored: false,
        lost: false,
        listed: kind == FileKind::Directory,
        foreign: false,
        xattrs: String::new(),
    }
}

/// The records of all names, each directory before its files.
fn records(files: u64) -> impl Iterator<Item = DumpRecord> {
    let name = |n: u64| format!("{TOP}/{:08}", n / FILES);
    let below = (0..files).flat_map(move |n| {
        let dir = (n % FILES == 0).then(|| record(name(n), FileKind::Directory));
        let file = format!("{}/sample-{n:012}.jpg", name(n));
        dir.into_iter().chain([record(file, FileKind::File)])
    });
    // The files have no objects, so a comparison with the bucket would remove them.
    let xattrs = encode_xattrs(&vec![(S3_REVALIDATION_INTERVAL_XATTR.to_vec(), b"never".to_vec())]);
    let top = DumpRecord { xattrs, ..record(TOP.to_owned(), FileKind::Directory) };
    std::iter::once(top).chain(below)
}

async fn step(
    meta: &MetaClient,
    step: DumpLoadStep,
    records: Vec<DumpRecord>,
) -> Result<(), BenchError> {
    let call = Request::Admin(AdminCall::Load(step, records));
    meta.call(&call, TIMEOUT).await.map_err(failed)?.into_admin()?.map(drop).map_err(failed)
}

/// Loads `plan.known` files into a cluster without files.
pub(super) async fn load(plan: &Plan, progress: &impl Fn(&str)) -> Result<Known, BenchError> {
    let meta = MetaClient::new(plan.addresses.clone(), plan.identity.clone());
    let begun = Instant::now();
    step(&meta, DumpLoadStep::Begin, Vec::new()).await?;
    let (mut all, mut names) = (records(plan.known), 0);
    loop {
        let page: Vec<DumpRecord> = all.by_ref().take(DUMP_RECORDS_PER_PAGE_MAX).collect();
        if page.is_empty() {
            break;
        }
        if names % (DUMP_RECORDS_PER_PAGE_MAX as u64 * 200) == 0 {
            progress(&format!("a namespace of {} files: {names} names", plan.known));
        }
        names += page.len() as u64;
        step(&meta, DumpLoadStep::Records, page).await?;
    }
    step(&meta, DumpLoadStep::End, Vec::new()).await?;
    Ok(Known { names, per_s: names as f64 / begun.elapsed().as_secs_f64().max(1e-9) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_come_before_their_files() {
        let paths: Vec<String> = records(1_001).map(|r| r.path).collect();
        assert_eq!(paths.len(), 1_001 + 3);
        for (i, path) in paths.iter().enumerate().skip(1) {
            let parent = path.rsplit_once('/').expect("below the top").0;
            assert!(paths[..i].iter().any(|p| p == parent), "{path}");
        }
    }
}
