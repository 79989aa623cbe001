//! Changes of extended attributes, in a separate session.

use super::World;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::xattr::SetXattrCondition;

impl World {
    /// Sets an attribute, or removes it.
    pub fn set_xattr(&mut self, inode: InodeId, name: &str, value: Option<&[u8]>) -> FsResult<()> {
        let s = self.session();
        let (name, value) = (name.into(), value.map(<[u8]>::to_vec));
        self.op(s, Op::SetXattr { inode, name, value, how: SetXattrCondition::Any }).map(drop)
    }
}
