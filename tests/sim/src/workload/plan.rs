//! Which clients a run has, and what they do.

use super::surge::Surge;
use crate::cluster::ClusterPlan;
use crate::os::{pick, rng, with_separate_rng};
use ebb_client::{BufferScaleLimit, ChangeMode, ClientConfig};
use ebb_dataplane_protocol::{CHUNK_BYTES, STRIPE_BYTES};
use rand::RngExt;
use std::time::Duration;

/// Something that clients do again and again, in *rounds* of a few calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// Changes and reads a few names that other clients use at the same time.
    Names,
    /// Changes the client's own files.
    Files,
    /// Reads and lists the files of all other activities.
    Reads,
    /// Makes, renames and removes trees of small files.
    Trees,
    /// Walks over objects that were in the bucket before, and opens many of them at once.
    Cold,
    /// Writes one file under a lock.
    Locks,
    /// Appends to one file.
    Appends,
    Jobs,
    /// Writes some files of over 1 MiB, and expects a small one in the bucket meanwhile.
    Uploads,
    /// Replaces a file faster than it is due, and expects it in the bucket meanwhile.
    Replaces,
    /// Makes files whose keys another writer takes at about the same time.
    Conflicts,
    /// Saves a checkpoint, and removes the one before it.
    Checkpoints,
    /// Keeps removed small files open, which fills the table of inline data.
    Hoard,
    /// Has a single round, with a heavy load.
    Surge(Surge),
}

impl Activity {
    /// All activities but the surges.
    pub const ALL: [Self; 13] = [
        Self::Names,
        Self::Files,
        Self::Reads,
        Self::Trees,
        Self::Cold,
        Self::Locks,
        Self::Appends,
        Self::Jobs,
        Self::Uploads,
        Self::Replaces,
        Self::Conflicts,
        Self::Checkpoints,
        Self::Hoard,
    ];

    /// The mean time between two rounds of one client, at the start of a run.
    pub(super) fn pause(self) -> Duration {
        Duration::from_millis(match self {
            Self::Files | Self::Reads => 1_000,
            Self::Names | Self::Locks | Self::Appends | Self::Conflicts => 2_000,
            Self::Checkpoints => 2_500,
            Self::Trees | Self::Surge(_) => 3_000,
            Self::Cold | Self::Jobs | Self::Hoard => 6_000,
            Self::Uploads | Self::Replaces => 15_000,
        })
    }

    /// The most clients that have this activity.
    fn clients_max(self) -> usize {
        match self {
            Self::Names | Self::Reads => 3,
            Self::Files | Self::Locks | Self::Appends | Self::Trees => 2,
            _ => 1,
        }
    }

    fn needs_data_nodes(self) -> bool {
        matches!(self, Self::Appends | Self::Uploads | Self::Hoard)
    }
}

/// One client, which has a machine of its own.
#[derive(Clone, Debug)]
pub struct ClientPlan {
    /// Whether it batches its changes and caches as a mount does. Otherwise it is like the library.
    pub is_mount: bool,
    /// Whether it has the option `nowsync`, if it is a mount.
    pub has_nowsync: bool,
    /// The user whose token it has, which expires and is renewed. `None`: it has the cluster's key.
    pub user: Option<&'static str>,
    /// Whether its buffers are so small that the workload fills them.
    pub has_tiny_buffers: bool,
    /// How far a cluster with enough cores multiplies its buffers.
    pub buffer_scale_limit: BufferScaleLimit,
    pub activities: Vec<Activity>,
}

impl ClientPlan {
    /// A client like the library, with the cluster's key.
    pub fn library(activities: &[Activity]) -> Self {
        Self {
            is_mount: false,
            has_nowsync: true,
            user: None,
            has_tiny_buffers: false,
            buffer_scale_limit: BufferScaleLimit::default(),
            activities: activities.into(),
        }
    }

    pub fn mount(activities: &[Activity]) -> Self {
        Self { is_mount: true, ..Self::library(activities) }
    }

    pub(super) fn change_mode(&self) -> ChangeMode {
        match (self.is_mount, self.has_nowsync) {
            (false, _) => ChangeMode::Direct,
            (true, false) => ChangeMode::Wsync,
            (true, true) => ChangeMode::Nowsync,
        }
    }

    pub(super) fn config(&self) -> ClientConfig {
        let usual = ClientConfig {
            buffer_scale_limit: self.buffer_scale_limit,
            change_mode: self.change_mode(),
            keeps_writes_in_outage: self.is_mount,
            caches_closed_small_files: !self.is_mount,
            registers_for_shutdown_cleanup: false,
            ..ClientConfig::default()
        };
        match self.has_tiny_buffers {
            false => usual,
            true => ClientConfig {
                write_buffer_bytes: 512 << 10,
                write_segment_bytes: 64 << 10,
                writes_in_flight_max: 2,
                read_cache_bytes: 512 << 10,
                readahead_window_bytes: 512 << 10,
                readahead_request_bytes: 128 << 10,
                ..usual
            },
        }
    }
}

/// What [`Workload::start`](super::Workload::start) runs. The default is nothing.
#[derive(Clone, Debug, Default)]
pub struct WorkloadPlan {
    pub clients: Vec<ClientPlan>,
    /// The number of S3 gateways, through which further callers use a few keys.
    pub gateways: u8,
    /// Whether another writer makes, replaces and deletes objects that the clients read.
    pub has_other_writer: bool,
    /// The size up to which one file of the run grows. All others stay small.
    pub large_file_bytes: u64,
    /// Whether [`Activity::Files`] only overwrites its files, so that they live long.
    pub only_overwrites: bool,
    /// The number of further sessions that open cold files at the same time.
    pub crowd_sessions: usize,
    /// The number of calls of each of these sessions.
    pub crowd_calls: usize,
    /// How often a client is paused or killed just when it has queued a removal, and how often at
    /// another change. Such faults begin with the first other fault that isn't mild.
    pub strikes_max: u32,
    /// Whether tokens are sometimes renewed too late, with the same condition.
    pub has_late_tokens: bool,
    /// Whether the final flush is left to the background, in place of `ebb flush --wait`.
    pub waits_for_background_flush: bool,
    /// Whether the faults may remove the second bucket. It then gets no hard links, because their
    /// names are separate files for a while after a bucket was added (SEMANTICS.md).
    pub may_remove_bucket: bool,
}

impl WorkloadPlan {
    /// Draws a few clients, and about half of the activities.
    pub fn draw(cluster: &ClusterPlan, surge: Option<Surge>) -> Self {
        let has_tokens = rng().random_ratio(1, 3);
        let client = |_| ClientPlan {
            is_mount: rng().random_ratio(3, 5),
            has_nowsync: with_separate_rng(|| rng().random()),
            user: (has_tokens && rng().random()).then_some("ada"),
            has_tiny_buffers: rng().random_ratio(1, 4),
            buffer_scale_limit: with_separate_rng(|| {
                BufferScaleLimit::of_memory_option(pick(&[1, 2, 4, 16]) * (256 << 20))
                    .expect("enough memory")
            }),
            activities: Vec::new(),
        };
        let mut clients = Vec::from_iter((0..rng().random_range(2..=4)).map(client));
        let share = if surge.is_some() { 0.3 } else { pick(&[0.3, 0.5, 0.7]) };
        for activity in Activity::ALL {
            let is_drawn = match activity {
                _ if activity.needs_data_nodes() && cluster.nodes == 0 => false,
                Activity::Reads => true,
                // This one is drawn below.
                Activity::Checkpoints => false,
                // Only of these objects does the cluster know nothing but listings.
                Activity::Cold if cluster.s3_features.empty_page_share > 0.0 => true,
                Activity::Files | Activity::Trees => rng().random_bool(0.7),
                // A surge may take the bandwidth that a small file's upload needs.
                Activity::Uploads | Activity::Replaces if surge.is_some() => false,
                Activity::Replaces if cluster.begins_with_oldest_version => false,
                Activity::Hoard => cluster.limits.inline_bytes_max > 0 && rng().random(),
                _ => rng().random_bool(share),
            };
            if !is_drawn {
                continue;
            } else if activity == Activity::Hoard {
                clients.push(ClientPlan { user: Some("bob"), ..ClientPlan::library(&[activity]) });
                continue;
            }
            let (first, count) = (rng().random_range(0..clients.len()), clients.len());
            for index in first..first + activity.clients_max().min(count) {
                clients[index % count].activities.push(activity);
            }
        }
        for client in &mut clients[..with_separate_rng(|| pick(&[0, 0, 1, 2, 2]))] {
            client.activities.push(Activity::Checkpoints);
        }
        clients.extend(surge.into_iter().flat_map(Surge::clients));
        // The nodes of a scan have no room for large files.
        let has_room = cluster.nodes > 0 && surge != Some(Surge::Scan);
        // A gateway's callers expect no refusal without a fault.
        let may_have_gateways = has_room && !cluster.limits.has_few_connections();
        let gateways = if may_have_gateways { pick(&[0, 0, 0, 0, 1, 2]) } else { 0 };
        let clients_max = cluster.limits.clients_max as usize;
        let (crowd_sessions, crowd_calls) = match clients_max < 100 && gateways == 0 {
            true if rng().random() => (clients_max, 1),
            _ => (pick(&[1, 3]), 12),
        };
        let large_file_bytes = match rng().random_range(0..8) {
            _ if !has_room => 0,
            0 => STRIPE_BYTES + u64::from(CHUNK_BYTES) / 4,
            1..4 => 2 * u64::from(CHUNK_BYTES) + u64::from(CHUNK_BYTES) / 4,
            _ => 0,
        };
        Self {
            clients,
            gateways,
            has_other_writer: rng().random_bool(share),
            large_file_bytes,
            only_overwrites: false,
            crowd_sessions,
            crowd_calls,
            strikes_max: pick(&[0, 1, 1, 1]),
            has_late_tokens: rng().random(),
            waits_for_background_flush: rng().random_ratio(1, 3),
            may_remove_bucket: false,
        }
    }

    pub(super) fn has(&self, activity: Activity) -> bool {
        self.clients.iter().any(|client| client.activities.contains(&activity))
    }

    pub(super) fn surge(&self) -> Option<Surge> {
        let mut activities = self.clients.iter().flat_map(|client| &client.activities);
        activities.find_map(|a| if let Activity::Surge(surge) = a { Some(*surge) } else { None })
    }

    pub(super) fn has_user(&self, user: &str) -> bool {
        self.clients.iter().any(|client| client.user == Some(user))
    }
}

/// Returns the name of the machine of the client with this index.
pub(super) fn name_of(index: usize) -> String {
    format!("client-{index}")
}
