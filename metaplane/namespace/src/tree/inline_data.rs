//! Bodies: the first content of small files, which the state has until S3 does (PROTOCOL R142).
//!
//! A body is its file's base, as an object is. It never changes, and later writes go to the nodes
//! on top of it. A cut shortens it. It ends with its inode, or with the commit of a flush. Bodies
//! are limited in all (I9), and the volumes and jobs of one user have a share of them (R151).

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::dirtiness::Phase;
use crate::state::inode::{Inode, Loaded};
use crate::state::inode_parts::{Kept, weight_of};
use crate::state::tables::*;
use crate::users::quota::Account;
use ebb_dataplane_protocol::share::has_room;
use ebb_dataplane_protocol::{Body, ContentId, FileView, InodeId, Lineage, UserId, VolumeId};
use ebb_metaplane_protocol::roster::Roster;
use ebb_metaplane_protocol::{FsError, FsResult};

/// Limit of all bodies of a metadata shard. Those of jobs may have half of it.
const BODIES_BYTES_MAX: u64 = 256 << 20;

/// A table of bodies that refuses some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrowdedBodies {
    /// The weight of all bodies.
    pub bytes: u64,
    /// The user with the most, and their weight.
    pub largest: Option<(UserId, u64)>,
}

/// The weight of some bodies.
#[derive(Clone, Copy, Debug, Default)]
struct Weight {
    stored: u64,
    /// What the holders of delegations may still send.
    reserved: u64,
}

impl Weight {
    fn with(self, account: Option<Account>) -> Self {
        let Account { used, reserved, .. } = account.unwrap_or_default();
        Self {
            stored: self.stored + used.body_bytes,
            reserved: self.reserved + reserved.body_bytes,
        }
    }

    /// Whether a user with these bodies may add `more` to a table with `used` of `size` bytes.
    fn has_share(self, more: u64, used: u64, size: u64) -> bool {
        let more = more + self.reserved;
        has_room(size as usize, (used + more) as usize, (self.stored + more) as usize)
    }
}

impl Inode {
    pub(crate) fn kept_body(&self) -> Kept {
        Kept { bytes: self.view.body_bytes, in_job: self.has_body() && self.is_in_job() }
    }

    pub(crate) fn has_body(&self) -> bool {
        self.view.body_bytes > 0
    }
}

impl Reader<'_> {
    /// Puts an inode's body into one of its views. The view stays without it if the body has
    /// changed since. Then there is a newer view.
    pub fn fill_view(&self, inode: InodeId, view: &mut FileView) {
        if view.body_bytes > 0 {
            let body = self.0.get(&key(BODY, &[&be(inode.0)]));
            view.body =
                Body(body.filter(|b| b.len() == view.body_bytes as usize).unwrap_or_default());
        }
    }

    /// The view of an inode, with its body.
    pub(crate) fn view_of(&self, n: &Inode) -> FsResult<FileView> {
        let mut view = n.view.clone();
        self.fill_view(n.id, &mut view);
        if view.lacks_body() { Err(corrupt("body")) } else { Ok(view) }
    }

    /// The bodies in a user's jobs.
    fn bodies_in_jobs_of(&self, user: UserId) -> FsResult<Weight> {
        Ok(Weight::default().with(self.account(VolumeId::of_jobs(user))?))
    }

    /// The bodies in a user's volumes and jobs.
    fn bodies_of(&self, roster: &Roster, user: UserId) -> FsResult<Weight> {
        let mut own = roster.volumes.iter().filter(|volume| volume.owner == user);
        own.try_fold(self.bodies_in_jobs_of(user)?, |sum, v| Ok(sum.with(self.account(v.id)?)))
    }

    /// The bodies of a volume's owner. Files outside of volumes have no owner.
    fn bodies_of_owner(&self, volume: VolumeId) -> FsResult<Weight> {
        let roster = self.roster()?;
        let of_roster = || roster.volumes.iter().find(|v| v.id == volume).map(|v| v.owner);
        let owner = volume.job_owner().or_else(of_roster);
        owner.map_or(Ok(Weight::default()), |owner| self.bodies_of(&roster, owner))
    }

    /// Refuses more bodies in a directory than the table, and its owner's share of the table, have
    /// room for. Their files can still go to the nodes.
    pub(crate) fn check_room_for_bodies(&self, weight: u64, dir: &Inode) -> FsResult<()> {
        if weight == 0 || self.has_room_for_bodies(weight, dir)? {
            return Ok(());
        }
        Err(FsError::TooLarge)
    }

    fn has_room_for_bodies(&self, weight: u64, dir: &Inode) -> FsResult<bool> {
        if dir.is_in_job() {
            let (used, size) = (self.counter(Counter::JobBodyBytes)?, BODIES_BYTES_MAX / 2);
            let own = self.bodies_in_jobs_of(dir.volume.job_owner().unwrap_or_default())?;
            if used + weight > size || !own.has_share(weight, used, size) {
                return Ok(false);
            }
        }
        let (used, size) = (self.counter(Counter::BodyBytes)?, BODIES_BYTES_MAX);
        // The roster may be large. It isn't read if a user who had all bodies would have room.
        let all = Weight { stored: used, reserved: self.counter(Counter::ReservedBodyBytes)? };
        Ok(used + weight <= size
            && (all.has_share(weight, used, size)
                || self.bodies_of_owner(dir.volume)?.has_share(weight, used, size)))
    }

    /// Whether a token's late batch may add bodies in a directory. Its programs have their results
    /// already, so the bodies of other users don't count, and the owner's may exceed its share.
    pub(crate) fn has_room_for_late_bodies(&self, weight: u64, dir: &Inode) -> FsResult<bool> {
        let fits = |own: Weight, size: u64| own.stored + weight <= size - size / 8;
        if weight == 0 {
            return Ok(true);
        }
        if let Some(owner) = dir.volume.job_owner()
            && !fits(self.bodies_in_jobs_of(owner)?, BODIES_BYTES_MAX / 2)
        {
            return Ok(false);
        }
        let all = Weight { stored: self.counter(Counter::BodyBytes)?, reserved: 0 };
        Ok(fits(all, BODIES_BYTES_MAX) || fits(self.bodies_of_owner(dir.volume)?, BODIES_BYTES_MAX))
    }

    /// The state of the table, if it would refuse the largest body in some directory.
    pub fn crowded_bodies(&self) -> FsResult<Option<CrowdedBodies>> {
        let (more, size) = (weight_of(Body::BYTES_MAX), BODIES_BYTES_MAX);
        let bytes = self.counter(Counter::BodyBytes)?;
        let in_jobs = self.counter(Counter::JobBodyBytes)?;
        if bytes < size / 4 {
            return Ok(None);
        }
        let mut is_crowded = bytes + more > size || in_jobs + more > size / 2;
        let (roster, mut largest) = (self.roster()?, (0, UserId::OPERATOR));
        for user in roster.users.iter().map(|user| user.id).chain([UserId::OPERATOR]) {
            let own = self.bodies_of(&roster, user)?;
            is_crowded |= !own.has_share(more, bytes, size)
                || !self.bodies_in_jobs_of(user)?.has_share(more, in_jobs, size / 2);
            largest = largest.max((own.stored, user));
        }
        let largest = (largest.0 > 0).then_some((largest.1, largest.0));
        Ok(is_crowded.then_some(CrowdedBodies { bytes, largest }))
    }
}

impl Ctx<'_> {
    /// Gives a new inode its content. The caller saves the inode.
    pub(crate) fn give_body(&mut self, n: &mut Inode, body: &Body) {
        (n.size, n.view.content) = (body.0.len() as u64, ContentId(1));
        n.view.body_bytes = body.0.len() as u32;
        self.put_body(n.id, body);
    }

    pub(crate) fn put_body(&mut self, inode: InodeId, body: &Body) {
        if !body.0.is_empty() {
            self.kv.put_new(&key(BODY, &[&be(inode.0)]), &body.0);
        }
    }

    /// Marks a file whose body is damaged as *lost*. Its handles become stale.
    pub(crate) fn miss_body(&mut self, mut n: Loaded) -> FsResult<()> {
        if n.may_hold_dirty_data() || matches!(n.phase, Phase::Sealing(_) | Phase::Flushing(_)) {
            return self.give_up_inode(n.id);
        }
        (n.view.body_bytes, n.view.lineage) = (0, Lineage(n.view.lineage.0 + 1));
        (n.lost, n.phase) = (true, Phase::Clean);
        self.save(n)
    }

    /// Updates the table and the counters for an inode that is saved or erased.
    pub(crate) fn note_body(&mut self, inode: InodeId, was: Kept, is: Kept) -> FsResult<()> {
        if was == is {
            return Ok(());
        }
        let place = key(BODY, &[&be(inode.0)]);
        if is.bytes == 0 {
            self.kv.delete(&place);
        } else if is.bytes < was.bytes
            && let Some(mut body) = self.kv.get(&place)
        {
            body.truncate(is.bytes as usize);
            self.kv.put(&place, &body);
        }
        for ((counter, was), (_, is)) in was.counts().into_iter().zip(is.counts()) {
            self.kv.add(counter, is - was)?;
        }
        Ok(())
    }
}
