//! One request to a data node: chooses its connection, sends it with the file's signed access
//! grant, and verifies a read's reply (I10).
//!
//! Nothing here retries. `transfer.rs` does that, and `prefetch.rs` needs no retries.

use crate::base::config::BULK_CONNECTIONS_PER_CORE;
use crate::connection::grant::CachedAccessGrant;
use crate::connection::pool::DataNodeConnection;
use bytes::Bytes;
use ebb_dataplane_protocol::checksum::per_block_checksums;
use ebb_dataplane_protocol::data::{DataRequestContext, decode_checksums, encode_checksums};
use ebb_dataplane_protocol::{
    BLOCK_BYTES, ChunkIndex, ClusterMap, Header, Opcode, PgEntry, ReplyStatus, crc32c,
};
use ebb_rpc::{Frame, RpcError};

/// Reads of up to this many bytes use a separate connection, so that they don't wait behind large
/// transfers.
const SMALL_READ_BYTES_MAX: u64 = 64 << 10;
/// The client has several connections to each data node core. The connection with this index is
/// reserved for small reads.
pub(crate) const SMALL_READ_CONNECTION_INDEX: u32 = BULK_CONNECTIONS_PER_CORE;
/// In a cluster with more cores than this, a client's large reads from a core share one connection.
/// They are spread over so many cores that a second connection to each would gain nothing.
const SMALL_CLUSTER_CORES_MAX: usize = 16;

/// Returns the reply that a data node would give to a read of the whole file `data`.
pub(crate) fn build_read_reply(data: &[u8]) -> Frame {
    let checksums = encode_checksums(&per_block_checksums(0, data));
    Frame::new(Header::request(Opcode::Read, 0), checksums.into(), Bytes::copy_from_slice(data))
}

/// Verifies the checksums of a read's reply, which has whole blocks, and returns the bytes of the
/// file range `start..end`.
pub(crate) fn verify_read_reply(
    frame: &Frame,
    start: u64,
    end: u64,
) -> Result<Bytes, &'static str> {
    let chunk = ChunkIndex::of_offset(start).start_offset();
    let first = chunk + u64::from(frame.header.offset_in_chunk);
    let last = first + frame.payload.len() as u64;
    if first > start || last < end || !first.is_multiple_of(u64::from(BLOCK_BYTES)) {
        return Err("the reply does not cover the range");
    }
    let crcs = decode_checksums(&frame.body).ok_or("the reply's checksums are malformed")?;
    if crcs.len() != frame.payload.len().div_ceil(BLOCK_BYTES as usize) {
        return Err("the reply's number of checksums differs from its number of blocks");
    }
    let sound = match &frame.block_crcs[..] {
        [] => frame.payload.chunks(BLOCK_BYTES as usize).map(crc32c).eq(crcs),
        sums => sums == crcs,
    };
    if !sound {
        return Err("a block's checksum does not match");
    }
    Ok(frame.payload.slice((start - first) as usize..(end - first) as usize))
}

pub(crate) fn build_data_request_context(
    grant: &CachedAccessGrant,
    map: &ClusterMap,
    entry: &PgEntry,
) -> DataRequestContext {
    DataRequestContext {
        write_generation: grant.decoded_grant.write_generation,
        layout_version: grant.decoded_grant.layout.version,
        cluster_map_version: map.version,
        pg_epoch: entry.epoch,
        content_id: grant.decoded_grant.layout.content_id,
        session: grant.decoded_grant.session,
        ..DataRequestContext::default()
    }
}

/// Sends a read or write to a data node, and returns the reply. If the file's signed access grant
/// has not been sent on this connection yet, pipelines the grant ahead of the request. If the
/// request fails because the node has refused that grant, the reply has the status of that refusal.
pub(crate) async fn send_request_with_access_grant(
    link: &DataNodeConnection,
    grant: &CachedAccessGrant,
    request: Frame,
) -> Result<Frame, RpcError> {
    let inode = request.header.inode;
    let grant_version = grant.decoded_grant.version();
    if link.was_access_grant_sent(inode, grant_version) {
        let [frame] = link.rpc_connection.call_pipelined([request]).await?;
        return Ok(frame);
    }
    // Mark the signed access grant as sent before the reply arrives, so that concurrent requests on
    // this connection needn't send it again.
    link.record_access_grant_sent_to_node(inode, Some(grant_version));
    let [presented, mut frame] = link.send_grant_and_request(&grant.signed_grant, request).await?;
    if presented.header.status != ReplyStatus::Ok {
        link.record_access_grant_sent_to_node(inode, None);
        if frame.header.status == ReplyStatus::NeedGrant {
            frame.header.status = presented.header.status;
            frame.header.retry_after_ms = presented.header.retry_after_ms;
        }
    }
    Ok(frame)
}

/// Chooses which of the client's several connections to the primary carries a request. `read_bytes`
/// is `None` for a write. Small reads have their own connection, so that they don't wait behind a
/// large reply, and so that many of them share a system call on both sides.
///
/// All writes to a chunk use the same connection, however the cluster grows (R19).
pub(crate) fn choose_connection_index(
    chunk: ChunkIndex,
    read_bytes: Option<u64>,
    core_count: impl Fn() -> usize,
) -> u32 {
    match read_bytes {
        Some(..=SMALL_READ_BYTES_MAX) => SMALL_READ_CONNECTION_INDEX,
        Some(_) if core_count() > SMALL_CLUSTER_CORES_MAX => 0,
        _ => chunk.0 % BULK_CONNECTIONS_PER_CORE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::CHUNK_BYTES;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn reply(offset_in_chunk: u32, payload: Vec<u8>) -> Frame {
        let crcs: Vec<u32> = payload.chunks(BLOCK_BYTES as usize).map(crc32c).collect();
        let header = Header { offset_in_chunk, ..Header::request(Opcode::Read, 1) };
        Frame::new(header, encode_checksums(&crcs).into(), payload.into())
    }

    #[test]
    fn any_flipped_bit_of_a_read_is_noticed() {
        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let data: Vec<u8> = (0..3 * 4096).map(|_| rng.random()).collect();
            let base = 2 * u64::from(CHUNK_BYTES) + 4096;
            let good = reply(4096, data.clone());
            let (a, b) = (rng.random_range(0..data.len()), rng.random_range(0..data.len()));
            let (a, b) = (a.min(b), a.max(b) + 1);
            let got = verify_read_reply(&good, base + a as u64, base + b as u64).expect("intact");
            assert_eq!(got, data[a..b], "seed {seed}");
            let mut flipped = data;
            let at = rng.random_range(0..flipped.len());
            flipped[at] ^= 1 << rng.random_range(0..8);
            let damaged = Frame { payload: flipped.into(), ..good };
            assert!(verify_read_reply(&damaged, base, base + 100).is_err(), "seed {seed}");
        }
    }

    #[test]
    fn a_reply_that_covers_less_than_asked_is_refused() {
        let frame = reply(4096, vec![7; 4096]);
        assert!(verify_read_reply(&frame, 4096, 8192).is_ok());
        assert!(verify_read_reply(&frame, 4095, 8192).is_err());
        assert!(verify_read_reply(&frame, 4096, 8193).is_err());
        let mut short = frame.clone();
        short.body = Bytes::new();
        assert!(verify_read_reply(&short, 4096, 8192).is_err());
    }

    #[test]
    fn large_reads_share_a_connection_in_a_large_cluster_and_writes_keep_theirs() {
        let indexes = |read_bytes, cores: usize| {
            [0, 1].map(|chunk| choose_connection_index(ChunkIndex(chunk), read_bytes, || cores))
        };
        assert_eq!([indexes(Some(1 << 20), 16), indexes(Some(1 << 20), 17)], [[0, 1], [0, 0]]);
        assert_eq!([indexes(None, 16), indexes(None, 17)], [[0, 1]; 2]);
        assert_eq!(indexes(Some(4096), 17), [SMALL_READ_CONNECTION_INDEX; 2]);
    }
}
