//! Extended attributes. They are in a separate record, and a flag in the inode says whether that
//! record exists.
//!
//! They are treated like other attributes: a change makes the inode dirty, and the next flush
//! writes them into the S3 object's metadata. A HEAD request reads them back. So their total size
//! must fit into an object's metadata ([`xattr::ENCODED_XATTRS_BYTES_MAX`]).

use crate::StateReader;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, ProtocolChange, ReplicationPolicy};
use ebb_metaplane_protocol::xattr::{self, SetXattrCondition, Xattrs};
use ebb_metaplane_protocol::{Attr, FsResult};

impl StateReader<'_> {
    /// Returns the extended attributes of an inode, sorted by name.
    pub fn xattrs_of_inode(&self, inode: InodeId) -> FsResult<Xattrs> {
        self.xattrs(&*self.inode(inode)?)
    }

    /// The extended attributes of an inode.
    pub(crate) fn xattrs(&self, n: &Inode) -> FsResult<Xattrs> {
        if !n.has_xattrs() {
            return Ok(Xattrs::new());
        }
        let record = self.xattr_record(n.id)?;
        record.ok_or_else(|| corrupt_record_error("inode: its extended attributes are missing"))
    }

    /// Reads and validates the stored record of an inode's extended attributes. `None`: there is no
    /// record.
    pub(crate) fn xattr_record(&self, inode: InodeId) -> FsResult<Option<Xattrs>> {
        let place = key(XATTR_TABLE, &[&be_bytes(inode.0)]);
        let Some(xattrs) = self.get_record::<Xattrs>(&place, "extended attributes")? else {
            return Ok(None);
        };
        // A valid list of extended attributes isn't empty, is sorted by name, and fits into an S3
        // object's metadata. Encoding and decoding the list checks the last two conditions.
        let text = xattr::encode_xattrs(&xattrs);
        match !xattrs.is_empty() && xattr::decode_xattrs(&text).as_ref() == Some(&xattrs) {
            true => Ok(Some(xattrs)),
            false => Err(corrupt_record_error("extended attributes")),
        }
    }
}

impl CommandContext<'_> {
    /// Sets an extended attribute, or removes it.
    pub(crate) fn set_xattr(
        &mut self,
        inode: InodeId,
        name: &[u8],
        value: Option<&[u8]>,
        how: SetXattrCondition,
    ) -> FsResult<Attr> {
        let mut n = self.reader().inode(inode)?;
        self.reader().check_not_shutting_down()?;
        n.check_has_loaded_s3_attrs()?;
        let mut xattrs = self.reader().xattrs(&n)?;
        let before = xattr::replicas_setting(&xattrs);
        xattr::set_or_remove_xattr(&mut xattrs, name, value, how)?;
        let copies = xattr::replicas_setting(&xattrs);
        if name == xattr::REPLICAS_XATTR && copies != before {
            self.reader().check_replication_policy_change(&n, copies)?;
            self.cluster_map_editor().create_pgs_of_pool(
                copies.and_then(ReplicationPolicy::to_pg_pool_index).unwrap_or(0),
            )?;
        }
        // Only directories other than the root can have `user.ebb.durability`. The root has no S3
        // object that could store the attribute, and each metadata shard has a root directory of
        // its own.
        if name == xattr::DURABILITY_XATTR
            && value.is_some()
            && (!n.is_dir() || n.id == InodeId::ROOT)
        {
            return crate::nodes::map::invalid_request_error(
                "user.ebb.durability is for directories below the root",
            );
        }
        self.put_xattrs(&mut n, &xattrs);
        n.record_attr_change(self.now);
        let attr = n.attr();
        self.save_inode(n)?;
        Ok(attr)
    }

    /// Forgets the gaps beyond the end of a file that was truncated, and is about to be saved.
    pub(crate) fn end_gaps_at_size(&mut self, n: &mut Inode) -> FsResult<()> {
        if n.attr().has_gaps {
            let mut xattrs = self.reader().xattrs(n)?;
            xattrs.retain_mut(|(name, value)| {
                if name == xattr::GAPS_XATTR {
                    let gaps = xattr::parse_gaps(value).map(|gap| gap.start..gap.end.min(n.size));
                    *value = xattr::format_gaps(gaps.filter(|gap| !gap.is_empty()));
                }
                name != xattr::GAPS_XATTR || !value.is_empty()
            });
            self.put_xattrs(n, &xattrs);
        }
        Ok(())
    }

    /// Replaces all extended attributes of an inode that is about to be saved.
    pub(crate) fn put_xattrs(&mut self, n: &mut Inode, xattrs: &[(Vec<u8>, Vec<u8>)]) {
        let place = key(XATTR_TABLE, &[&be_bytes(n.id.0)]);
        if !xattrs.is_empty() {
            self.kv.put_record(&place, &xattrs.to_vec());
        } else if n.has_xattrs() {
            self.kv.delete(&place);
        }
        n.set_has_xattrs(!xattrs.is_empty());
        if self.reader().has_change(ProtocolChange::InodeShowsGaps) {
            n.set_has_gaps(xattrs.iter().any(|(name, _)| name == xattr::GAPS_XATTR));
        }
    }

    /// Repairs an inode's record of extended attributes, for `ebb fsck`. If the record is valid but
    /// the inode's `has_xattrs` flag is clear, sets the flag, and has the attributes flushed to S3.
    /// Deletes a record that is invalid or has no inode.
    pub(crate) fn repair_xattrs(&mut self, inode: InodeId) -> FsResult<()> {
        let n = self.reader().find_inode(inode)?;
        match (n, self.reader().xattr_record(inode)) {
            (Some(mut n), Ok(Some(_))) if !n.has_xattrs() => {
                n.set_has_xattrs(true);
                n.record_attr_change(self.now);
                self.save_inode(n)
            }
            (Some(n), Ok(_)) if n.has_xattrs() => Ok(()),
            (n, _) => {
                self.kv.delete(&key(XATTR_TABLE, &[&be_bytes(inode.0)]));
                n.map_or(Ok(()), |n| self.repair_inode_missing_xattrs(n))
            }
        }
    }

    /// Repairs an inode whose record of extended attributes is missing. If the inode is clean and
    /// has an S3 object, its attributes will be read from that object again.
    pub(crate) fn repair_inode_missing_xattrs(
        &mut self,
        mut n: crate::state::inode::LoadedInode,
    ) -> FsResult<()> {
        if !n.has_xattrs() {
            return Ok(());
        }
        n.set_has_xattrs(false);
        if n.flush_phase == crate::state::dirtiness::FlushPhase::Clean
            && n.layout.backing_object.is_some()
        {
            n.has_loaded_s3_attrs = false;
        }
        self.save_inode(n)
    }
}
