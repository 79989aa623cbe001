//! How a node treats its files and block devices. It opens its own undamaged ones. It refuses all
//! others with a reason and does not change them. After the first failed write it stops for good
//! (I1, I5).

use crate::common::client::*;
use crate::common::loopdev::*;
use crate::common::*;
use ebb_dataplane::NodeConfig;
use ebb_dataplane_protocol::*;
use ebb_store::Geometry;
use ebb_store::geometry::FORMAT_VERSION;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const FILE_BYTES: u64 = 16 * MIB;

/// Returns why a node with this configuration does not start.
async fn refused(config: &NodeConfig) -> String {
    let ended = ebb_dataplane::run(config.clone(), std::future::pending());
    let ended = tokio::time::timeout(Duration::from_secs(40), ended).await.expect("in time");
    ended.expect_err("refused").to_string()
}

fn later_version() -> String {
    format!("format version {}, this program reads version {FORMAT_VERSION}", FORMAT_VERSION + 1)
}

/// An empty device file of this cluster, from another store.
fn formatted(core: u16, groups: u16) -> Vec<u8> {
    let (node_id, core, pg_count) = (NodeId(0), CoreId(core), PgCount::new(groups));
    let identity = ebb_store::StoreIdentity {
        cluster_id: CLUSTER,
        store_id: 12345,
        node_id,
        core_id: core,
        pg_count,
    };
    let geometry = Geometry::for_device(FILE_BYTES).expect("large enough");
    let mut on_disk = vec![0; FILE_BYTES as usize];
    for write in ebb_store::plan_format_writes(geometry, identity).expect("a sound geometry") {
        on_disk[write.offset as usize..][..write.bytes.len()].copy_from_slice(&write.bytes);
    }
    on_disk
}

/// Overwrites bytes in each copy of the superblock, and corrects the checksum.
fn forge(on_disk: &mut [u8], at: usize, with: &[u8]) {
    let geometry = Geometry::for_device(on_disk.len() as u64).expect("large enough");
    for offset in geometry.superblock_offsets() {
        let block = &mut on_disk[offset as usize..][..4096];
        block[at..at + with.len()].copy_from_slice(with);
        let crc = checksum::crc32c(&block[..4092]);
        block[4092..].copy_from_slice(&crc.to_le_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_file_is_refused_with_the_reason_and_left_as_it_is() {
    let world = World::new(FILE_BYTES, 1).await;
    let path = world.config.dir.join("shard-0.ebb");
    let file = File::new(1);
    {
        let node = world.start().await;
        world.beats(2).await;
        let client = Client::new(&world, node.port(), 5).await;
        assert_eq!(client.present(&file).await, ReplyStatus::Ok);
        client.write(&file, 0, 0, b"kept").await;
        node.shutdown().await;
    }
    let sound = std::fs::read(&path).expect("readable");
    let geometry = Geometry::for_device(FILE_BYTES).expect("large enough");
    let later = later_version();
    type Change = Box<dyn Fn(&mut Vec<u8>)>;
    let with = |f: fn(&mut Vec<u8>)| -> Change { Box::new(f) };
    // The change to the device file, the expected texts, and whether the device file alone shows
    // the error (then fsck reports it too).
    let cases: Vec<(&str, Change, [&str; 2], bool)> = vec![
        (
            "a later version",
            with(|b| forge(b, 8, &(FORMAT_VERSION + 1).to_le_bytes())),
            [&later, "start the version of ebb that wrote"],
            true,
        ),
        (
            "an unknown feature",
            with(|b| forge(b, 120, &4u64.to_le_bytes())),
            ["features that this program does not know (bits 0x4)", "start the version of ebb"],
            true,
        ),
        (
            "another cluster",
            with(|b| forge(b, 16, &99u128.to_le_bytes())),
            ["belongs to cluster", "its own cluster's configuration"],
            false,
        ),
        (
            "another node",
            with(|b| forge(b, 48, &9u32.to_le_bytes())),
            ["it is node 9's, the metadata plane calls this node 7", "copied or renamed?"],
            false,
        ),
        (
            "another core",
            with(|b| forge(b, 52, &3u16.to_le_bytes())),
            ["it is core 3's device file, not core 0's", "copied or renamed?"],
            false,
        ),
        (
            "another number of groups",
            with(|b| *b = formatted(0, 4)),
            ["made for 4 placement groups, the cluster has 8", "left as it is"],
            false,
        ),
        (
            "cut short",
            with(|b| b.truncate(b.len() - 4096)),
            ["16773120 bytes, the store was made on 16777216: it was cut short", "its length"],
            true,
        ),
        (
            "not a device file",
            with(|b| *b = pattern(3, 4 << 20)),
            ["not a device file", "correct the path"],
            true,
        ),
        ("an empty file", with(Vec::clear), ["not a device file", "correct the path"], true),
        (
            "one superblock of four",
            Box::new(move |b| {
                for offset in &geometry.superblock_offsets()[..3] {
                    b[*offset as usize + 77] ^= 1;
                }
            }),
            ["the superblocks are damaged: 1 of 4 readable", "restore it"],
            true,
        ),
        (
            "a damaged checkpoint",
            // The node may have written a second checkpoint, for a feature bit.
            Box::new(move |b| {
                for area in [0, 1] {
                    b[geometry.checkpoint_area_byte_offset(area) as usize + 70] ^= 1;
                }
            }),
            [" is damaged at byte", "restore it"],
            true,
        ),
    ];
    for (what, change, says, alone) in cases {
        let mut bytes = sound.clone();
        change(&mut bytes);
        std::fs::write(&path, &bytes).expect("written");
        let e = refused(&world.config).await;
        assert!(e.contains("shard-0.ebb") && e.contains("left as it is"), "{what}: {e}");
        assert!(says.iter().all(|s| e.contains(s)), "{what}: {e}");
        let fsck = ebb_dataplane::verify_checksums(&path).map_err(|e| e.to_string());
        if alone {
            assert_eq!(fsck.expect_err(what), e, "fsck says the same");
        }
        assert!(std::fs::read(&path).expect("there") == bytes, "{what}: changed by the refusal");
    }
    // A path that is not a file.
    std::fs::remove_file(&path).expect("removed");
    std::fs::create_dir(&path).expect("made");
    let e = refused(&world.config).await;
    assert!(e.contains("this is a directory; a device file is a regular file"), "{e}");
    std::fs::remove_dir(&path).expect("removed");
    let e =
        ebb_dataplane::verify_checksums(Path::new("/dev/null")).expect_err("refused").to_string();
    assert!(e.contains("this is a character device"), "{e}");
    // A device file of another store beside this node's device file.
    let two = NodeConfig { cores: 2, capacity_bytes: 2 * FILE_BYTES, ..world.config.clone() };
    let other = formatted(1, 8);
    std::fs::write(&path, &sound).expect("written");
    std::fs::write(world.config.dir.join("shard-1.ebb"), &other).expect("written");
    let e = refused(&two).await;
    assert!(
        e.contains("shard-1.ebb: it belongs to another store than the other device files"),
        "{e}"
    );
    // The unchanged device file still has its data.
    std::fs::write(&path, &sound).expect("written");
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    assert_eq!(client.read(&file, 0, 0, 4).await, b"kept");
    // A second process on the same file: first a node on the directory, then a check of the file.
    let e = refused(&world.config).await;
    assert!(e.contains("already in use by another process"), "{e}");
    let e = ebb_dataplane::verify_checksums(&path).expect_err("refused").to_string();
    assert!(e.contains("shard-0.ebb: already in use by another process"), "{e}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_any_superblock_is_served_by_the_others_and_repaired() {
    let world = World::new(FILE_BYTES, 1).await;
    let path = world.config.dir.join("shard-0.ebb");
    world.start().await.shutdown().await;
    for (i, offset) in Geometry::for_device(FILE_BYTES)
        .expect("sound")
        .superblock_offsets()
        .into_iter()
        .enumerate()
    {
        let on_disk = std::fs::File::options().read(true).write(true).open(&path).expect("opens");
        let at = offset + 8 + 40 * i as u64;
        let mut byte = [0];
        on_disk.read_exact_at(&mut byte, at).expect("read");
        on_disk.write_all_at(&[byte[0] ^ 1], at).expect("written");
        assert_eq!(
            ebb_dataplane::verify_checksums(&path).expect("opens").matching_superblock_count,
            3,
            "copy {i}"
        );
        let node = world.start().await;
        world.beats(2).await;
        let client = Client::new(&world, node.port(), 5).await;
        let file = File::new(10 + i as u64);
        assert_eq!(client.present(&file).await, ReplyStatus::Ok);
        client.write(&file, 0, 0, b"served").await;
        node.shutdown().await;
        assert_eq!(
            ebb_dataplane::verify_checksums(&path).expect("opens").matching_superblock_count,
            4,
            "copy {i}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_nodes_started_at_once_in_a_new_directory_one_serves_and_one_is_refused() {
    let world = World::new(FILE_BYTES, 1).await;
    let ready = world.dir.path().join("other.json");
    let other = NodeConfig { ready_file: Some(ready), ..world.config.clone() };
    let (one, two) = {
        let run = |c: NodeConfig| tokio::spawn(ebb_dataplane::run(c, std::future::pending()));
        (run(world.config.clone()), run(other))
    };
    let first = tokio::time::timeout(Duration::from_secs(40), async {
        tokio::select! { e = one => e, e = two => e }
    });
    let e = first.await.expect("one is refused").expect("no panic").expect_err("refused");
    assert!(e.to_string().contains("already in use by another process"), "{e}");
    world.beats(2).await;
    let names: Vec<_> = std::fs::read_dir(&world.config.dir)
        .expect("there")
        .map(|e| e.expect("an entry").file_name())
        .collect();
    assert_eq!(names, ["shard-0.ebb"], "one complete device file and no other file");
    let port = world.meta().ports[0];
    let client = Client::new(&world, port, 5).await;
    let file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"served").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blank_block_device_is_formatted_served_opened_again_and_checked() {
    for sector in [512, 4096] {
        let mut world = World::new(FILE_BYTES, 1).await;
        // Not a multiple of a block: the rest is not used.
        let bytes = 24 * MIB + if sector == 512 { 512 } else { 0 };
        let Some(device) = loop_device(&world.dir.path().join("disk"), bytes, sector) else {
            return;
        };
        world.config.devices = vec![device.path.clone()];
        let file = File::new(1);
        let data = pattern(u64::from(sector), 300_000);
        let node = world.start().await;
        world.beats(2).await;
        let client = Client::new(&world, node.port(), 5).await;
        assert_eq!(client.present(&file).await, ReplyStatus::Ok);
        client.write(&file, 0, 0, &data).await;
        client.write(&file, 1, 4000, b"small").await;
        if sector == 512 {
            let dir = world.dir.path().join("second");
            let e = refused(&NodeConfig { dir, ..world.config.clone() }).await;
            assert!(e.contains("in use"), "a second process: {e}");
        }
        node.shutdown().await;
        assert!(!world.config.dir.join("shard-0.ebb").exists(), "no file beside the device");
        let report = ebb_dataplane::verify_checksums(&device.path).expect("whole");
        assert_eq!((report.geometry.device_bytes, report.bad_blocks.len()), (24 * MIB, 0));
        assert!(report.checked_block_count >= 300_000 / 4096, "{report:?}");
        // Opens the device again.
        let node = world.start().await;
        world.beats(2).await;
        let client = Client::new(&world, node.port(), 6).await;
        assert_eq!(client.present(&file).await, ReplyStatus::Ok);
        assert!(client.read(&file, 0, 0, 300_000).await == data);
        assert_eq!(client.read(&file, 1, 4000, 5).await, b"small");
        node.shutdown().await;
        // The node's own device, but the node now has another cluster.
        let other = NodeConfig { cluster: format!("{:032x}", 99), ..world.config.clone() };
        assert!(refused(&other).await.contains("belongs to cluster"));
        println!("sectors of {sector} bytes: served, opened again, checked");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_holds_anything_is_refused_and_left_as_it_is() {
    let mut world = World::new(FILE_BYTES, 1).await;
    let disk = world.dir.path().join("disk");
    let Some(device) = loop_device(&disk, 24 * MIB, 512) else { return };
    world.config.devices = vec![device.path.clone()];
    let write = |at: u64, bytes: &[u8]| {
        let file = std::fs::File::options().write(true).open(&device.path).expect("opens");
        file.write_all_at(bytes, at).and_then(|()| file.sync_all()).expect("written");
    };
    let contents = || {
        let mut f = std::fs::File::open(&device.path).expect("opens");
        let mut all = Vec::new();
        std::io::Read::read_to_end(&mut f, &mut all).expect("read");
        all
    };
    for (at, bytes, says) in [
        (1080, &b"\x53\xef"[..], "it looks like an ext2, ext3 or ext4 file system"),
        (510, b"\x55\xaa", "it looks like a partition table"),
        (0, b"XFSB", "it looks like an XFS file system"),
        (3 * MIB + 17, b"x", "there is something at byte 3145745"),
        (24 * MIB - 512, b"EFI PART", "there is something at byte 25165312"),
    ] {
        write(at, bytes);
        let before = contents();
        let e = refused(&world.config).await;
        assert!(
            e.contains(says) && e.contains("left as it is") && e.contains("blkdiscard -z"),
            "{e}"
        );
        let fsck =
            ebb_dataplane::verify_checksums(&device.path).expect_err("no device file").to_string();
        assert!(fsck.contains("not a device file"), "{fsck}");
        assert!(contents() == before, "changed by the refusal");
        write(at, &vec![0; bytes.len()]);
    }
    // Opens the device exclusively, as a mount, an array or a volume does.
    let holder = std::fs::File::options()
        .read(true)
        .custom_flags(nix::fcntl::OFlag::O_EXCL.bits())
        .open(&device.path)
        .expect("taken");
    let e = refused(&world.config).await;
    assert!(e.contains("in use: mounted, part of an array"), "{e}");
    drop(holder);
    // A regular file is not a device, and a device with a later format is refused.
    let file = NodeConfig { devices: vec![disk.clone()], ..world.config.clone() };
    let e = refused(&file).await;
    assert!(e.contains("not a block device"), "{e}");
    world.start().await.shutdown().await;
    let mut later = contents();
    forge(&mut later, 8, &(FORMAT_VERSION + 1).to_le_bytes());
    write(0, &later);
    let e = refused(&world.config).await;
    assert!(e.contains(&later_version()), "{e}");
}

/// A block device that really fails: it lies in a full file system, so writes to new blocks end in
/// an I/O error. Later they succeed again. The node must trust neither.
#[tokio::test(flavor = "multi_thread")]
async fn a_failing_device_stops_its_node_for_good_and_nothing_acked_is_lost() {
    let mut world = World::new(FILE_BYTES, 1).await;
    let Some(memory) = tmpfs(&world.dir.path().join("memory"), 32 * MIB) else { return };
    let Some(device) = loop_device(&memory.dir.join("disk"), 64 * MIB, 4096) else { return };
    world.config.devices = vec![device.path.clone()];
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    let data = pattern(1, 200_000);
    client.write(&file, 0, 0, &data).await;
    client.write(&file, 1, 0, b"small").await;
    // Fills the file system below the device.
    let full = memory.dir.join("full");
    let filler = std::fs::File::create(&full).expect("made");
    while std::io::Write::write_all(&mut &filler, &[1; 65536]).is_ok() {}
    let (a, b, c) = tokio::join!(
        client.try_write(&file, 2, 0, &data),
        client.try_write(&file, 3, 0, b"small"),
        client.try_write(&file, 0, 0, &data[1000..]),
    );
    for status in [a, b, c] {
        assert!(
            matches!(status, None | Some(ReplyStatus::Io)),
            "acked by a failing device: {status:?}"
        );
    }
    // The device works again, but the node must not trust it.
    drop(filler);
    std::fs::remove_file(&full).expect("removed");
    let after = client.try_write(&file, 4, 0, b"later").await;
    assert!(matches!(after, None | Some(ReplyStatus::Io)), "taken after a failed write: {after:?}");
    let ended = tokio::time::timeout(TIMEOUT, node.task).await.expect("in time").expect("no panic");
    let e = ended.expect_err("it must return an error").to_string();
    assert!(e.contains("the node stops. Data acked before the failure is on the device"), "{e}");
    // After a restart, the node has all acked data.
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 6).await;
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    assert!(client.read(&file, 0, 0, 200_000).await == data);
    assert_eq!(client.read(&file, 1, 0, 5).await, b"small");
    client.write(&file, 2, 0, &data).await;
    assert!(client.read(&file, 2, 0, 200_000).await == data);
    node.shutdown().await;
    assert!(ebb_dataplane::verify_checksums(&device.path).expect("whole").bad_blocks.is_empty());
}
