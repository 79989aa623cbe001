//! Replies to READDIR and READDIRPLUS for entries that only S3's listing has shown.
//!
//! Such an entry has no attributes for the kernel, and perhaps no kind. FUSE can say both: node id
//! 0, and DT_UNKNOWN. The crate `fuser` can say neither, so this module writes the reply to the
//! device itself. The structs are those of `linux/fuse.h`.

use crate::convert::ino;
use crate::directory::Part;
use ebb_client::FileKind;
use fuser::{Errno, ReplyDirectory, ReplyDirectoryPlus, RequestId};
use std::fs::File;
use std::io::Write;
use std::sync::{Arc, OnceLock};

/// Bytes of `fuse_out_header`, of `fuse_entry_out`, and of `fuse_dirent` without its name.
const HEADER_BYTES: usize = 16;
const ENTRY_OUT_BYTES: usize = 128;
const DIRENT_BYTES: usize = 24;

/// The reply that `fuser` would send.
pub(crate) enum Reply {
    Plain(ReplyDirectory),
    Plus(ReplyDirectoryPlus),
}

/// The session's connection to the kernel, once the session exists.
#[derive(Clone, Default)]
pub(crate) struct Device(pub(crate) Arc<OnceLock<File>>);

impl Device {
    /// Sends as many names as the reply has room for.
    pub(crate) fn send_names(&self, request: RequestId, part: &Part<'_>, reply: Reply) {
        let message = match &reply {
            Reply::Plain(reply) => encode(request, part, reply.remaining_capacity(), 0),
            Reply::Plus(reply) => {
                encode(request, part, reply.remaining_capacity(), ENTRY_OUT_BYTES)
            }
        };
        // The device takes a message whole, or not at all.
        match (self.0.get().map(|mut device| device.write(&message)), reply) {
            // A dropped reply would answer the request a second time. It has no memory of its own.
            (Some(Ok(_)), reply) => std::mem::forget(reply),
            (_, Reply::Plain(reply)) => reply.error(Errno::EIO),
            (_, Reply::Plus(reply)) => reply.error(Errno::EIO),
        }
    }
}

/// A reply with at most `room` bytes of entries, each after so many `zeros`.
fn encode(request: RequestId, part: &Part<'_>, room: usize, zeros: usize) -> Vec<u8> {
    let mut message = vec![0; HEADER_BYTES];
    for (position, name, inode, kind) in part.names() {
        let end = message.len() + (zeros + DIRENT_BYTES + name.len()).next_multiple_of(8);
        if end > HEADER_BYTES + room {
            break;
        }
        message.resize(message.len() + zeros, 0);
        message.extend_from_slice(&ino(inode).0.to_ne_bytes());
        message.extend_from_slice(&position.to_ne_bytes());
        message.extend_from_slice(&(name.len() as u32).to_ne_bytes());
        message.extend_from_slice(&u32::from(d_type(kind)).to_ne_bytes());
        message.extend_from_slice(name);
        message.resize(end, 0);
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message[8..HEADER_BYTES].copy_from_slice(&request.0.to_ne_bytes());
    message
}

fn d_type(kind: Option<FileKind>) -> u8 {
    match kind {
        None => libc::DT_UNKNOWN,
        Some(FileKind::File | FileKind::HardLink) => libc::DT_REG,
        Some(FileKind::Directory) => libc::DT_DIR,
        Some(FileKind::Symlink) => libc::DT_LNK,
        Some(FileKind::Fifo) => libc::DT_FIFO,
        Some(FileKind::Socket) => libc::DT_SOCK,
        Some(FileKind::CharDevice) => libc::DT_CHR,
        Some(FileKind::BlockDevice) => libc::DT_BLK,
    }
}
