//! The messages between voters, in the body of frames with opcode `Raft`.
//!
//! Fields are JSON (small, rare, and readable in a capture). Entries use the log's own encoding: a
//! follower stores the same bytes as the leader.

use super::log::{decode_entry, encode_entry};
use super::{Entry, LogId, SnapshotMeta, TypeConfig, Vote};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::{Deserialize, Serialize};

/// Most bytes of entries in one request. The next request has the rest.
const ENTRIES_BYTES_MAX: usize = 2 << 20;

/// A message without its entries.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// Appends entries, whose bytes follow.
    Append {
        /// The leader's vote.
        vote: Vote,
        /// The entry before the first one.
        previous: Option<LogId>,
        /// The leader's last committed entry.
        commit: Option<LogId>,
        /// Number of entries that follow.
        entries: u32,
    },
    /// Asks for a vote.
    Vote(VoteRequest<TypeConfig>),
    /// Asks whether the receiver would vote for the sender.
    PreVote(VoteRequest<TypeConfig>),
    /// The leader hands over its lead.
    Transfer {
        /// The leader's vote.
        vote: Vote,
        /// The next leader.
        to: u64,
        /// The entry that it must have.
        last: Option<LogId>,
    },
    /// The first message on a connection: the caller's id and directory. The reply is a
    /// [`Greeting`].
    Greet {
        /// The caller's id.
        id: u64,
        /// Its directory's name.
        store: String,
    },
    /// A piece of a snapshot. The frame's payload has its bytes.
    Snapshot {
        /// The leader's vote.
        vote: Vote,
        /// The log position and membership of the snapshot.
        meta: SnapshotMeta,
        /// Offset of this piece in the file.
        offset: u64,
        /// Bytes of the whole file.
        total: u64,
    },
}

/// The reply to [`Message::Greet`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Greeting {
    /// The replying voter's id.
    pub id: u64,
    /// Its directory's name.
    pub store: String,
    /// Whether it has a log or has voted.
    pub initialized: bool,
    /// The caller's directory in the membership that the replying voter knows. `None`: the caller
    /// isn't a member, or its directory isn't known.
    pub yours: Option<String>,
}

/// A malformed message.
#[derive(Debug, thiserror::Error)]
#[error("malformed Raft message: {0}")]
pub struct BadMessage(String);

/// Encodes a message, followed by the bytes of its entries.
pub fn encode(message: &Message, entries: &[u8]) -> Vec<u8> {
    let json = serde_json::to_vec(message).expect("serialising to memory cannot fail");
    let mut body = Vec::with_capacity(4 + json.len() + entries.len());
    body.extend_from_slice(&(json.len() as u32).to_le_bytes());
    body.extend_from_slice(&json);
    body.extend_from_slice(entries);
    body
}

/// Decodes and checks a body.
pub fn decode(body: &[u8]) -> Result<(Message, Vec<Entry>), BadMessage> {
    let bad = |what: &str| BadMessage(what.to_owned());
    let (length, rest) = body.split_first_chunk::<4>().ok_or_else(|| bad("too short"))?;
    let length = u32::from_le_bytes(*length) as usize;
    let (json, mut bytes) = rest.split_at_checked(length).ok_or_else(|| bad("too short"))?;
    let message: Message = serde_json::from_slice(json).map_err(|e| bad(&e.to_string()))?;
    let mut entries = Vec::new();
    if let Message::Append { entries: count, .. } = &message {
        for _ in 0..*count {
            let (entry, taken) = decode_entry(bytes).map_err(|e| bad(&e))?;
            entries.push(entry);
            bytes = &bytes[taken..];
        }
    }
    Ok((message, entries))
}

/// Encodes an append. If not all entries fit, also returns the id of the last one that does.
pub fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> (Vec<u8>, Option<LogId>) {
    let mut bytes = Vec::new();
    let mut sent = 0;
    for entry in &request.entries {
        let before = bytes.len();
        encode_entry(entry, &mut bytes);
        if sent > 0 && bytes.len() > ENTRIES_BYTES_MAX {
            bytes.truncate(before);
            break;
        }
        sent += 1;
    }
    let message = Message::Append {
        vote: request.vote,
        previous: request.prev_log_id,
        commit: request.leader_commit,
        entries: sent as u32,
    };
    let partial = (sent < request.entries.len()).then(|| request.entries[sent - 1].log_id);
    (encode(&message, &bytes), partial)
}
