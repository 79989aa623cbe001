//! Our data node as a target of the load generator: a session, a read grant, and authenticated
//! connections to the core that has most of the file.
//!
//! The load generator needs plain sockets, so the connections must stay unencrypted (R112). There
//! are no retries: if the map or the file's layout changes during a turn, the measurement has to be
//! repeated.

use super::load::Target;
use super::{core_thread, pin};
use crate::BenchError;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::header::{DATA_NODE_BODY_BYTES_MAX, HEADER_BYTES};
use ebb_dataplane_protocol::{
    CHUNK_BYTES, ChunkIndex, ClusterMap, CoreRef, FileAccessGrant, Header, InodeId, Opcode,
    PgEpoch, PgId, ProtocolVersion, ReplyStatus, Sequence, SessionId, SignedGrant, codec,
};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::{FsError, Op, Request, SessionCall};
use ebb_rpc::Credential;
use ebb_rpc::blocking::BlockingConnection;
use ebb_rpc::{CallerIdentity, MetaClient};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of each metadata request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of tries, if a reply asks to try again.
const AGAIN_MAX: u32 = 100;

fn failed(why: impl std::fmt::Display) -> BenchError {
    BenchError::Program { program: "the chunk server", why: why.to_string() }
}

/// A file that is open for reading.
pub(crate) struct Ours {
    meta: MetaClient,
    key: Credential,
    map: Arc<ClusterMap>,
    address: (String, u16),
    session: SessionId,
    ttl: Duration,
    signed: SignedGrant,
    grant: FileAccessGrant,
}

fn random() -> Result<[u8; 16], BenchError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|e| failed(format!("no randomness: {e}")))?;
    Ok(bytes)
}

impl Ours {
    /// Opens a session, and `inode` for reading. `core` is the core that will get the reads.
    pub(crate) async fn open(
        addresses: &[String],
        key: &Credential,
        map: Arc<ClusterMap>,
        inode: InodeId,
        core: CoreRef,
    ) -> Result<Self, BenchError> {
        let (host, port) =
            map.address(core).ok_or_else(|| failed("it is not in the cluster's map"))?;
        let address = (host.to_owned(), port);
        let meta = MetaClient::new(
            addresses.to_vec(),
            CallerIdentity::new(key.clone(), CallerRole::Client),
        );
        let label = format!("ebb bench engines, pid {}", std::process::id());
        let call = SessionCall::Open { client: u128::from_le_bytes(random()?), label };
        let response = meta.call(&Request::Session(call), TIMEOUT).await.map_err(failed)?;
        let (session, ttl_ms, _, pass) = response.into_session()?.map_err(failed)?.into_opened()?;
        let ttl = Duration::from_millis(ttl_ms.max(30));
        let open = OpenMode::default();
        let request = Request::Mutate {
            session,
            sequence: Sequence(1),
            lowest_unanswered_sequence: Sequence(1),
            op: Op::Open { inode, open },
            dropped_from_cache: Vec::new(),
            recall_exempt: Vec::new(),
        };
        let mut tries = 0;
        let opened = loop {
            match meta.call(&request, TIMEOUT).await.map_err(failed)?.into_op()? {
                Err(FsError::Again { retry_after_ms, .. }) if tries < AGAIN_MAX => {
                    tries += 1;
                    tokio::time::sleep(Duration::from_millis(u64::from(retry_after_ms.max(5))))
                        .await;
                }
                reply => break reply.map_err(failed)?.into_opened()?,
            }
        };
        let grant = opened.grant.decode_unverified().map_err(failed)?;
        let (user, pass) = pass;
        let (key, signed) = (key.for_data_nodes(user, pass), opened.grant);
        Ok(Self { meta, key, map, address, session, ttl, signed, grant })
    }

    /// Renews the session, as long as this future is polled.
    pub(crate) async fn renew(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.ttl / 3).await;
            let call = Request::Session(SessionCall::renewal(self.session));
            // After a failure the next turn tries again. If the session expires, the measurement
            // fails.
            let _ = self.meta.call(&call, self.ttl / 3).await;
        }
    }

    /// Closes the session. Otherwise it would stay until it expires.
    pub(crate) async fn close(&self) {
        let call = Request::Session(SessionCall::Close(self.session));
        let _ = self.meta.call(&call, Duration::from_secs(5)).await;
    }

    fn prove(&self, stream: TcpStream, connection_index: u32) -> Result<TcpStream, BenchError> {
        let identity = CallerIdentity {
            cluster: self.map.cluster,
            session: self.session,
            connection_index,
            should_offer_to_skip_tls: true,
            ..CallerIdentity::new(self.key.clone(), CallerRole::Client)
        };
        let clear =
            BlockingConnection::connect(stream, &identity).map_err(failed)?.into_plaintext_socket();
        clear.ok_or_else(|| failed("it encrypts, and the others don't: use a node on 127.0.0.1"))
    }
}

/// Sends one small request and receives its reply, on a connection without other requests.
fn exchange(stream: &mut TcpStream, opcode: Opcode, body: &[u8]) -> Result<Vec<u8>, BenchError> {
    let header = Header::request(opcode, 0).with_body(body);
    let mut frame = header.encode().to_vec();
    frame.extend_from_slice(body);
    stream.write_all(&frame).map_err(failed)?;
    let mut head = [0u8; HEADER_BYTES];
    stream.read_exact(&mut head).map_err(failed)?;
    let header = Header::decode(&head, DATA_NODE_BODY_BYTES_MAX).map_err(failed)?;
    let mut reply = vec![0; header.body_bytes as usize];
    stream.read_exact(&mut reply).map_err(failed)?;
    match header.status {
        ReplyStatus::Ok => Ok(reply),
        status => Err(failed(format!(
            "it answered {status:?} to {opcode:?}: {}",
            String::from_utf8_lossy(&reply)
        ))),
    }
}

impl Target for Ours {
    fn connect(&self, lane: u32) -> Result<TcpStream, BenchError> {
        let (host, port) = (self.address.0.as_str(), self.address.1);
        let stream = TcpStream::connect((host, port)).map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        stream.set_read_timeout(Some(TIMEOUT)).map_err(failed)?;
        let mut stream = self.prove(stream, lane)?;
        exchange(
            &mut stream,
            Opcode::PresentGrant,
            &codec::encode(&self.signed, ProtocolVersion::NEWEST),
        )?;
        Ok(stream)
    }

    fn ask(&self, at: u64, bytes: u32) -> (Header, DataRequestContext) {
        let chunk = ChunkIndex::of_offset(at);
        let inode = self.grant.inode;
        let (pg, pg_epoch) = self
            .map
            .pg_of(inode, chunk)
            .map_or((PgId(0), PgEpoch(0)), |(id, entry)| (id, entry.epoch));
        let header = Header {
            pg,
            inode,
            chunk,
            offset_in_chunk: (at % u64::from(CHUNK_BYTES)) as u32,
            length_in_chunk: bytes,
            ..Header::request(Opcode::Read, 0)
        };
        let context = DataRequestContext {
            write_generation: self.grant.write_generation,
            layout_version: self.grant.layout.version,
            cluster_map_version: self.map.version,
            pg_epoch,
            content_id: self.grant.layout.content_id,
            session: self.session,
            request_sequence: Sequence(0),
            lowest_unanswered_sequence: Sequence(0),
        };
        (header, context)
    }

    fn checksums(&self) -> bool {
        true
    }
}

/// A pinned thread of a core. When this value is dropped, the thread may use its former CPUs again.
pub(crate) struct Pinned {
    thread: Pid,
    before: CpuSet,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let _ = sched_setaffinity(self.thread, &self.before);
    }
}

/// Pins the thread of a node's core. `None`: there is no such thread, or pinning isn't allowed.
pub(crate) fn pin_core(pid: i32, core: CoreRef, cpu: usize) -> Option<Pinned> {
    let name = core_thread(core);
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let thread = threads.flatten().find(|t| {
        std::fs::read_to_string(t.path().join("comm")).is_ok_and(|comm| comm.trim() == name)
    })?;
    let thread = Pid::from_raw(thread.file_name().to_str()?.parse().ok()?);
    let before = pin(thread, cpu).ok()?;
    Some(Pinned { thread, before })
}
