//! Files that fill a node's device. Each is in the group that only this node has.

use super::*;

/// The size and number of the writes that fill a device.
pub const PIECE_BYTES: u64 = 1 << 19;
pub const PIECES: u64 = 24;
const SESSION: SessionId = SessionId(99);

#[derive(Clone, Copy)]
pub struct Ballast {
    pub inode: InodeId,
    pub next_piece: u64,
    is_to_be_removed: bool,
}

impl World {
    /// Starts a file that fills the node's device. The next call removes it.
    pub fn fill_device(&mut self, n: u32) {
        if let Some(ballast) = self.ballast.get_mut(&n) {
            ballast.is_to_be_removed = true;
            return;
        }
        self.tally.fills += 1;
        self.trace(|| format!("the device of node {n} fills up"));
        let (setup, first) = (&self.setup, self.setup.file_groups().end);
        let from = self.files.next_inode(setup, first..setup.pg_count().into());
        let is_at_node = |inode: InodeId| setup.group_of(inode, 0) == first + n as usize - 1;
        let inode = if is_at_node(from) { from } else { self.files.next_inode_where(is_at_node) };
        self.ballast.insert(n, Ballast { inode, next_piece: 0, is_to_be_removed: false });
    }

    pub fn drive_ballast(&mut self) {
        for (n, ballast) in self.ballast.clone() {
            let Ballast { inode, next_piece: piece, is_to_be_removed } = ballast;
            if is_to_be_removed || self.files.still {
                let drop = ControlRequest::DropInodes(self.map.version, vec![inode]);
                self.send_control(n, &drop, Purpose::Unload(n, inode));
            } else if piece < PIECES {
                self.ballast.insert(n, Ballast { next_piece: piece + 1, ..ballast });
                let range = piece * PIECE_BYTES..(piece + 1) * PIECE_BYTES;
                self.write_ballast(n, inode, range, inode.0 * 100 + piece);
            }
        }
    }

    pub fn write_ballast(&mut self, n: u32, inode: InodeId, range: Range<u64>, sequence: u64) {
        let view = FileView::new(inode, STRIPE_BYTES);
        self.send_grant(n, &view, SESSION, self.map.version, Purpose::Ballast);
        let mut request = view.request(&range, SESSION, &self.map);
        request.context.request_sequence = Sequence(sequence);
        let zeros = vec![0; (range.end - range.start) as usize];
        self.send_write(n, request, &zeros, Purpose::Ballast);
    }
}
