//! One request reads many small files, and gets only those that single reads would get (R223).

use crate::common::client::*;
use crate::common::*;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::read_many::{FileRead, ReadManyReply, ReadManyRequest};
use ebb_dataplane_protocol::*;
use ebb_rpc::Frame;

fn file_read(client: &Client, file: &File, length: usize) -> FileRead {
    let pg = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    let (grant, length) = (file.signed(client.session), length as u32);
    FileRead { grant, pg, pg_epoch: client.epoch, length }
}

/// Sends a request whose header announces `missing_bytes` less than its files take.
async fn send(client: &Client, files: &[FileRead], missing_bytes: u32) -> Frame {
    let request = ReadManyRequest { map_version: client.map_version, files: files.to_vec() };
    let length_in_chunk = request.padded_bytes() as u32 - missing_bytes;
    let header = Header { length_in_chunk, ..Header::request(Opcode::ReadMany, 0) };
    let body = codec::encode(&request, ProtocolVersion::NEWEST).into();
    client.connection.call(header, body, bytes::Bytes::new(), TIMEOUT).await.expect("answered")
}

async fn read_many(client: &Client, files: &[FileRead]) -> Vec<Option<Vec<u8>>> {
    let frame = send(client, files, 0).await;
    assert_eq!(frame.header.status, ReplyStatus::Ok);
    let reply = codec::decode::<ReadManyReply>(&frame.body).expect("a reply");
    let contents = reply.verify_and_split(files, &frame.payload).expect("verified");
    contents.into_iter().map(|content| content.map(<[u8]>::to_vec)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_many_files_leaves_out_those_that_are_refused_or_not_cached() {
    let world = World::new(64 << 20, 1).await;
    let none = ebb_bucket::WritePrecondition::None;
    let etag = world.bucket.put("k", vec![1u8; 900], &Default::default(), &none).await;
    let cold = File::backed(300, "k", etag.expect("PUT").as_str(), 900);
    let node = world.start().await;
    world.beats(2).await;
    let writer = Client::new(&world, node.port(), 5).await;
    let reader = Client::new(&world, node.port(), 6).await;
    let (mut files, mut expected) = (Vec::new(), Vec::new());
    for n in 1..=4 {
        let (file, content) = (File::new(n), pattern(n, n as usize * 3_000));
        assert_eq!(writer.present(&file).await, ReplyStatus::Ok);
        writer.write(&file, 0, 0, &content).await;
        // Together these are more files than the core reads at a time.
        files.extend(vec![file_read(&reader, &file, content.len()); 10]);
        expected.extend(vec![Some(content); 10]);
    }
    files.push(file_read(&reader, &File::new(9), 100));
    expected.push(Some(vec![0; 100]));

    let (file, mut newer) = (File::new(1), File::new(10));
    newer.layout.version = LayoutVersion(2);
    assert_eq!(writer.present(&newer).await, ReplyStatus::Ok);
    let good = file_read(&reader, &file, 10);
    let forged = SignedGrant::sign(
        &file.grant(reader.session),
        &ClusterKey::new([9; 32]),
        ProtocolVersion::NEWEST,
    );
    let left_out = [
        FileRead { grant: forged, ..good.clone() },
        FileRead { grant: file.signed(writer.session), ..good.clone() },
        FileRead { pg_epoch: PgEpoch(0), ..good },
        file_read(&reader, &File { least_map: MapVersion(99), ..file }, 10),
        file_read(&reader, &File::new(10), 10),
        file_read(&reader, &cold, 900),
    ];
    assert_eq!(read_many(&reader, &left_out).await, vec![None; left_out.len()]);
    for file in left_out {
        files.insert(7, file);
        expected.insert(7, None);
    }
    // Later passes may find the blocks in memory.
    for pass in 0..3 {
        for (n, got) in read_many(&reader, &files).await.into_iter().enumerate() {
            let length = got.as_ref().map(Vec::len);
            assert!(got == expected[n], "pass {pass}, file {n}: {length:?} bytes");
        }
    }

    // A reply is clean only if all its files are (R247).
    let hole = file_read(&reader, &File::new(9), 100);
    let some_dirty = [hole.clone(), files[0].clone(), hole];
    for (files, is_clean) in [(&some_dirty[..1], true), (&some_dirty[..], false)] {
        assert_eq!(
            send(&reader, files, 0).await.header.has_flag(header::FLAG_CLEAN_DATA),
            is_clean
        );
    }

    let too_many = vec![files[0].clone(); 257];
    for (session, files, missing_bytes) in [(7, &files, 4_096), (8, &too_many, 0)] {
        let client = Client::new(&world, node.port(), session).await;
        let reply = send(&client, files, missing_bytes).await;
        assert_eq!(reply.header.status, ReplyStatus::BadRequest);
    }
    node.shutdown().await;
}
