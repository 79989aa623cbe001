//! The encoding of Raft messages between voters. Each message is the body of an RPC frame with
//! opcode `Raft`.
//!
//! A message begins with a JSON part, which is small and easy to read in a packet capture. Any log
//! entries follow in the Raft log's own binary encoding, so a follower stores the same bytes as the
//! leader.

use super::log::{decode_entry, encode_entry};
use super::{Entry, LogId, SnapshotMeta, TypeConfig, Vote};
use ebb_dataplane_protocol::Program;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::{Deserialize, Serialize};

/// The JSON part of a message between voters. Any log entries follow it as bytes.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// Raft's AppendEntries request. The encoded entries follow this message.
    Append {
        /// The sending leader's term and id, in the form of a Raft vote.
        vote: Vote,
        /// The id of the log entry that precedes the first entry of this message.
        previous: Option<LogId>,
        /// The leader's last committed entry.
        commit: Option<LogId>,
        /// The number of encoded Raft log entries that follow the JSON part in the frame's body.
        entries: u32,
    },
    /// Raft's RequestVote request.
    Vote(VoteRequest<TypeConfig>),
    /// Asks whether the receiver would vote for the sender.
    PreVote(VoteRequest<TypeConfig>),
    /// The leader hands over its leadership.
    Transfer {
        /// The present leader's term and id, in the form of a Raft vote.
        vote: Vote,
        /// The id of the voter that is to become the leader.
        to: u64,
        /// The last log entry of the leader that is transferring its leadership. The voter `to`
        /// must have this entry before it starts its election.
        last: Option<LogId>,
    },
    /// The handshake, which is the first message on a connection between voters. It identifies the
    /// caller and its data directory. The reply is an [`IdentityHandshakeReply`].
    Greet {
        /// The Raft voter id of the server that opens the connection.
        id: u64,
        /// The random name that identifies the data directory of the connecting voter. A voter gets
        /// a new name if it loses its data.
        store: String,
        /// Whether the connecting voter's log has the early form of version 2 ([`super::early`]).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_early_log: bool,
    },
    /// A piece of a snapshot. The frame's payload has its bytes.
    Snapshot {
        /// The sending leader's term and id, in the form of a Raft vote.
        vote: Vote,
        /// The log position and membership of the snapshot.
        meta: SnapshotMeta,
        /// The byte offset of this fragment in the snapshot file.
        offset: u64,
        /// The size in bytes of the whole snapshot file.
        total: u64,
    },
    /// One fragment of a large `Append` message. The fragment's bytes follow the JSON part. The
    /// receiver answers the last fragment with its response to the whole `Append`.
    Piece(MessageFragmentHeader),
}

/// Describes where one piece of a large message belongs in the whole message.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MessageFragmentHeader {
    /// CRC-32C of the whole message. It also tells the pieces of two messages apart.
    pub crc: u32,
    /// Offset of this piece in the message.
    pub offset: usize,
    /// Bytes of the whole message.
    pub total: usize,
}

/// The reply to [`Message::Greet`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IdentityHandshakeReply {
    /// The replying voter's id.
    pub id: u64,
    /// The random name that identifies the replying voter's data directory. If it differs from the
    /// name in the Raft membership, that voter has lost its data.
    pub store: String,
    /// Whether the replying voter has a Raft log or has voted.
    pub initialized: bool,
    /// The identifier of the *caller's* data directory, as the replying voter's Raft membership
    /// records it. `None` if the caller isn't a member, or no identifier is recorded.
    ///
    /// Each data directory gets a random identifier when it is created. So if this isn't the
    /// caller's present identifier, the caller has lost its data.
    pub yours: Option<String>,
    /// Whether the replying voter's server could do all of a leader's work now.
    pub is_ready_to_lead: bool,
    /// The program that the replying voter runs.
    pub program: Program,
    /// The zone in the replying voter's configuration.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
}

/// A malformed message.
#[derive(Debug, thiserror::Error)]
#[error("malformed Raft message: {0}")]
pub struct BadMessage(String);

/// Builds a frame body: the length of the JSON, `message` as JSON, and then the raw bytes in
/// `entries`, such as encoded Raft log entries.
pub fn encode(message: &Message, entries: &[u8]) -> Vec<u8> {
    let json = serde_json::to_vec(message).expect("serialising to memory cannot fail");
    let mut body = Vec::with_capacity(4 + json.len() + entries.len());
    body.extend_from_slice(&(json.len() as u32).to_le_bytes());
    body.extend_from_slice(&json);
    body.extend_from_slice(entries);
    body
}

/// Decodes the body of an RPC frame into a Raft message. Also returns the raw bytes after the
/// message's JSON part, such as encoded log entries.
pub fn decode(body: &[u8]) -> Result<(Message, &[u8]), BadMessage> {
    let bad = |what: &str| BadMessage(what.to_owned());
    let (length, rest) = body.split_first_chunk::<4>().ok_or_else(|| bad("too short"))?;
    let length = u32::from_le_bytes(*length) as usize;
    let (json, bytes) = rest.split_at_checked(length).ok_or_else(|| bad("too short"))?;
    Ok((serde_json::from_slice(json).map_err(|e| bad(&e.to_string()))?, bytes))
}

/// Decodes and checks the entries of an append.
pub fn decode_entries(count: u32, mut bytes: &[u8]) -> Result<Vec<Entry>, BadMessage> {
    let mut entries = Vec::new();
    for _ in 0..count {
        let (entry, taken) = decode_entry(bytes).map_err(BadMessage)?;
        entries.push(entry);
        bytes = &bytes[taken..];
    }
    Ok(entries)
}

/// Encodes an AppendEntries request with its entries. The size needs no check here, because the
/// read from the log has limited the entries' bytes.
pub fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> Vec<u8> {
    let message = Message::Append {
        vote: request.vote,
        previous: request.prev_log_id,
        commit: request.leader_commit,
        entries: request.entries.len() as u32,
    };
    let mut body = encode(&message, &[]);
    request.entries.iter().for_each(|entry| encode_entry(entry, &mut body));
    body
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{LeaderId, Membership, StoredMembership, VoterNode};
    use ebb_dataplane_protocol::released::released_files;
    use openraft::raft::{
        AppendEntriesResponse, SnapshotResponse, TransferLeaderResponse, VoteResponse,
    };
    use std::collections::{BTreeMap, BTreeSet};

    /// One line of JSON for each message and reply, including openraft's own types. `voter.json`,
    /// the log, the vote and the snapshots store the same types.
    fn samples() -> Vec<String> {
        fn json<T: Serialize + serde::de::DeserializeOwned>(value: T) -> String {
            let text = serde_json::to_string(&value).expect("JSON");
            let read: T = serde_json::from_str(&text).expect("its own JSON");
            serde_json::to_string(&read).expect("JSON") + "\n"
        }
        let (vote, last) =
            (Vote::new_committed(2, 3), Some(LogId::new(LeaderId { term: 4, node_id: 5 }, 6)));
        let node = VoterNode { addr: "host:1".into(), store: "ab".into() };
        let members = Membership::new(vec![BTreeSet::from([7])], BTreeMap::from([(7, node)]));
        let last_membership = StoredMembership::new(last, members.expect("valid"));
        let meta = SnapshotMeta { last_log_id: last, last_membership };
        let versions = serde_json::from_str(r#"{"oldest":1,"newest":2}"#).expect("a range");
        let program = Program { release: "0.2.0".into(), versions };
        let (store, yours) = ("ab".to_owned(), Some("cd".to_owned()));
        type Append = AppendEntriesResponse<TypeConfig>;
        vec![
            json(Message::Append { vote, previous: last, commit: None, entries: 8 }),
            json(Message::Vote(VoteRequest::new(vote, last))),
            json(Message::PreVote(VoteRequest::new(vote, None))),
            json(Message::Transfer { vote, to: 9, last }),
            json(Message::Greet { id: 1, store: store.clone(), has_early_log: false }),
            json(Message::Snapshot { vote, meta, offset: 1, total: 2 }),
            json(Message::Piece(MessageFragmentHeader { crc: 1, offset: 2, total: 3 })),
            json(IdentityHandshakeReply {
                id: 1,
                store,
                initialized: true,
                yours,
                is_ready_to_lead: true,
                program,
                zone: String::new(),
            }),
            json([
                Append::Success,
                Append::PartialSuccess(last),
                Append::Conflict,
                Append::HigherVote(vote),
            ]),
            json(VoteResponse::<TypeConfig>::new(vote, last, true)),
            json(SnapshotResponse::<TypeConfig>::new(vote)),
            json::<TransferLeaderResponse<TypeConfig>>(Ok(())),
        ]
    }

    #[test]
    fn the_json_of_each_release_keeps_its_form() {
        for (version, file) in released_files("raft-messages.txt", || samples().concat().into()) {
            for line in String::from_utf8_lossy(&file).split_inclusive('\n') {
                assert!(samples().iter().any(|now| now == line), "version {version} wrote {line}");
            }
        }
    }
}
