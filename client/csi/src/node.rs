//! The CSI `Node` service: gives a pod its volume, as a bind mount of a directory in a FUSE mount.
//!
//! Pods of one user with the same mount options share a volume's FUSE mount, and so its page cache.
//! The service keeps no lasting state of its own. The kernel's mount table shows which pods use a
//! FUSE mount, and which temporary directory (job) backs each pod's ephemeral volume. Each call to
//! the cluster uses the token of such a mount.

use crate::cluster::{ClusterClient, to_grpc_status};
use crate::grpc::{Result, VolumePathLocks, require_field};
use crate::messages::{
    self, PublishVolumeRequest, PublishedVolumeRequest, VolumeStatsResponse, VolumeUsage,
};
use crate::rights::{PodVolumeAccess, unix_time_s};
use crate::servers::FuseMountSpec;
use crate::settings::{self, MountOptions, kubernetes_injected_parameter, short_sha256_hex};
use crate::supervisor::FuseMountSupervisor;
use crate::tokens::TokenSource;
use ebb_client::{JobInfo, Journal, SetAttr};
use ebb_dataplane_protocol::token::Token;
use ebb_fuse::driver::{MountTableEntry, mount_dev_fuse, mount_table, set_page_cache_limits};
use ebb_fuse::{GenericMountOptions, MountConfig};
use ebb_metaplane_protocol::job::POD_LABEL_PREFIX;
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::user_table::is_path_within;
use nix::mount::{MntFlags, MsFlags, umount2};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::collections::HashMap;
use std::fs::DirBuilder;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tonic::Status;

/// Time for which each renewal keeps a job alive, where the job is the temporary directory behind a
/// pod's ephemeral volume. The job expires if the pod's machine stops renewing it.
const SCRATCH_JOB_EXPIRY_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Initial lifetime of the temporary directory (a job) that is created for a pod's ephemeral
/// volume. The lifetime covers the time until the directory is mounted into the pod and first
/// renewed.
const SCRATCH_JOB_MOUNT_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Interval at which the node plugin extends the lifetime of its pods' temporary directories
/// (jobs), and removes FUSE mounts that no pod uses.
const SCRATCH_JOB_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A token is renewed when this fraction of its remaining time has passed since the last attempt:
/// each hour, for a token of a week.
const RENEWALS_PER_TOKEN_LIFE: u64 = 7 * 24;
/// The size in bytes that is reported to Kubernetes for a volume without a quota.
const UNLIMITED_CAPACITY_BYTES: u64 = 1 << 50;

pub(crate) struct CsiNodeService {
    pub(crate) kubernetes_node_name: String,
    /// The addresses of the metadata servers, separated by commas.
    meta_addresses: String,
    token_source: TokenSource,
    /// When the plugin last tried to renew the token of each mount, by the mount's id.
    renewal_times: Mutex<HashMap<String, Instant>>,
    supervisor: Arc<FuseMountSupervisor>,
    /// The directory that contains the mount points of this machine's FUSE mounts.
    mount_points_dir: PathBuf,
    path_locks: VolumePathLocks,
    /// Mount points that running publish calls are about to use, and that therefore must not be
    /// unmounted. FUSE mounts are created and removed under this lock.
    mount_points_being_published: Mutex<Vec<Weak<PathBuf>>>,
}

fn internal_error(e: impl std::fmt::Display) -> Status {
    Status::internal(e.to_string())
}

/// Finds the Ebbtide mount at `path` in the kernel's mount table. The table is used because a
/// `stat` would block while the cluster is unreachable.
fn find_mount_at(path: &Path) -> Option<MountTableEntry> {
    mount_table().into_iter().rfind(|(at, _)| at == path).map(|(_, mounted)| mounted)
}

/// Returns the job id if a bind mount shows the temporary directory of a job, and else `None`.
/// `root` is the bind mount's source directory from the mount table. A job's directory has the form
/// `/.ebb/jobs/LABEL-ID`.
fn job_id_of_mount_source(root: &str) -> Option<u64> {
    // Parse the id from the first component below `/.ebb/jobs` only. With a Kubernetes `subPath`,
    // `root` has further components. The pod chooses their names, so it could make them end in
    // another job's id.
    let below = root.strip_prefix('/')?.strip_prefix(JOBS_PATH)?.strip_prefix('/')?;
    below.split('/').next()?.rsplit_once('-')?.1.parse().ok()
}

/// Returns a request's target path in canonical form, so that it can be compared with the mount
/// table.
fn canonical_target_path(volume_id: &str, path: &str) -> Result<PathBuf> {
    require_field("volume", volume_id)?;
    let path = Path::new(require_field("path", path)?);
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    Ok(parent.zip(path.file_name()).map_or(path.to_owned(), |(parent, name)| parent.join(name)))
}

fn unmount_lazily(path: &Path) -> Result<()> {
    while find_mount_at(path).is_some() {
        umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).map_err(internal_error)?;
    }
    Ok(())
}

/// Bind-mounts the directory `folder` of the FUSE mount `source` at `target`. Blocks until the FUSE
/// server answers. Symbolic links are not followed, because a user could create a link to a
/// directory of the host.
fn bind_mount_folder(source: &Path, folder: &str, target: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = rustix::fs::open(source, flags, Mode::empty())?;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let directory = rustix::fs::openat2(root, folder, flags, Mode::empty(), inside)?;
    // Raise the kernel's readahead only now: the kernel overwrites the value when the FUSE server
    // answers its first request.
    find_mount_at(source).inspect(|mounted| set_page_cache_limits(&mounted.device_number));
    DirBuilder::new().recursive(true).mode(0o750).create(target)?;
    let directory = format!("/proc/self/fd/{}", directory.as_raw_fd());
    Ok(nix::mount::mount(Some(&*directory), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Begins the job (a scratch directory) that backs a pod's ephemeral inline volume, or finds the
/// job if an earlier call began it. Returns the path of its directory.
async fn ensure_scratch_job(
    cluster: &ClusterClient,
    request: &PublishVolumeRequest,
) -> Result<String> {
    let hints = settings::parse_job_hints(&request.context)?;
    let session = cluster.open_session().await?;
    // The temporary directory (job) is looked up by its label, which is a part of its name. The
    // label includes a hash of the volume id, and that id is unique to the pod and survives a
    // reboot. So a repeated call finds the same directory.
    let (pod, id) = (
        kubernetes_injected_parameter(&request.context, "pod.name").unwrap_or_default(),
        short_sha256_hex(&request.volume_id),
    );
    let label = format!("{POD_LABEL_PREFIX}{}.{}", pod.get(..40).unwrap_or(pod), &id[..12]);
    let (cluster, is_it) =
        (session.0.cluster(), |job: &JobInfo| job.label == label && !job.has_ended);
    let job = match cluster.jobs().await.map_err(to_grpc_status)?.into_iter().find(is_it) {
        Some(job) => cluster.take_over_job_hold(job.id, SCRATCH_JOB_EXPIRY_TIMEOUT).await,
        None => cluster.begin_job(&label, hints, SCRATCH_JOB_MOUNT_GRACE_PERIOD).await,
    };
    let job = job.map_err(to_grpc_status)?;
    let open = SetAttr { mode: Some(0o777), ..SetAttr::default() };
    session.0.setattr(job.dir, open).await.map_err(to_grpc_status)?;
    Ok(job.dir_path().trim_start_matches('/').to_owned())
}

impl CsiNodeService {
    pub(crate) fn start(
        meta_addresses: String,
        token_source: TokenSource,
        supervisor: Arc<FuseMountSupervisor>,
        kubernetes_node_name: String,
        mount_points_dir: PathBuf,
    ) -> io::Result<Arc<Self>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&mount_points_dir)?;
        let (path_locks, mount_points_being_published, renewal_times) = Default::default();
        let node = Arc::new(Self {
            kubernetes_node_name,
            meta_addresses,
            token_source,
            renewal_times,
            supervisor,
            mount_points_dir,
            path_locks,
            mount_points_being_published,
        });
        let own = Arc::clone(&node);
        tokio::spawn(async move {
            loop {
                own.renew_scratch_jobs().await;
                own.remove_unused_mounts();
                tokio::time::sleep(SCRATCH_JOB_RENEWAL_INTERVAL).await;
            }
        });
        Ok(node)
    }

    fn lock_mount_points_being_published(&self) -> MutexGuard<'_, Vec<Weak<PathBuf>>> {
        self.mount_points_being_published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the id of the FUSE mount that is the source of a bind mount.
    fn fuse_mount_id(&self, bound: &MountTableEntry) -> Option<String> {
        let (at, _) = mount_table().into_iter().find(|(at, mounted)| {
            mounted.device_number == bound.device_number
                && at.parent() == Some(&self.mount_points_dir)
        })?;
        Some(at.file_name()?.to_str()?.to_owned())
    }

    /// Returns a client with the token of a bind mount's source.
    fn client_of(&self, bound: &MountTableEntry) -> Result<ClusterClient> {
        let token = self.fuse_mount_id(bound).and_then(|id| self.supervisor.token_of(&id));
        let token = token.ok_or_else(|| Status::unavailable("the volume's mount has no server"))?;
        Ok(ClusterClient::new(&self.meta_addresses, token))
    }

    /// Renews a mount's token if that is due. A failure only goes into the log: the kubelet would
    /// remove the pod's mount point after a failed call (kubernetes#121271).
    async fn renew_token_if_due(
        &self,
        id: &str,
        request: &PublishVolumeRequest,
        is_read_only: bool,
    ) {
        let Some(token) = self.supervisor.token_of(id) else { return };
        let remaining_s = token.claims().expires_at_unix_s().saturating_sub(unix_time_s());
        let pause = Duration::from_secs(remaining_s / RENEWALS_PER_TOKEN_LIFE);
        {
            let mut times = self.renewal_times.lock().unwrap_or_else(PoisonError::into_inner);
            times.retain(|id, _| self.supervisor.token_of(id).is_some());
            if times.get(id).is_some_and(|at| at.elapsed() < pause) {
                return;
            }
            times.insert(id.to_owned(), Instant::now());
        }
        let machine = &self.kubernetes_node_name;
        match self.token_source.fetch_token(machine, request, is_read_only).await {
            Ok(access) => self.supervisor.renew_token(id, &access.token),
            Err(e) => tracing::warn!(id, remaining_s, "cannot renew a token: {}", e.message()),
        }
    }

    /// Handles `NodePublishVolume`: mounts a volume at a pod's target path. It is idempotent,
    /// because the kubelet repeats the call as long as the pod runs.
    pub(crate) async fn publish_volume(
        self: &Arc<Self>,
        request: PublishVolumeRequest,
    ) -> Result<()> {
        let target = canonical_target_path(&request.volume_id, &request.target_path)?;
        let (mut options, generic) =
            MountOptions::from_capability(&request.capability.clone().unwrap_or_default())?;
        options.read_only |= request.readonly;
        let _guard = self.path_locks.try_lock(&request.target_path)?;
        let (existing, ids) = (find_mount_at(&target), self.supervisor.connected_mount_ids());
        let id = existing.as_ref().and_then(|existing| self.fuse_mount_id(existing));
        if let Some(id) = id.filter(|id| ids.as_ref().is_none_or(|ids| ids.contains(id))) {
            let (node, request) = (Arc::clone(self), request.clone());
            tokio::spawn(
                async move { node.renew_token_if_due(&id, &request, options.read_only).await },
            );
            return Ok(());
        }
        if ids.is_none() {
            let why = format!(
                "no mounter runs on {}: see the pods of Ebbtide",
                self.kubernetes_node_name
            );
            return Err(Status::unavailable(why));
        }
        let machine = &self.kubernetes_node_name;
        let mut access =
            self.token_source.fetch_token(machine, &request, options.read_only).await?;
        let token = Token::parse(&access.token).map_err(internal_error)?;
        if kubernetes_injected_parameter(&request.context, "ephemeral") == Some("true") {
            let cluster = ClusterClient::new(&self.meta_addresses, token.clone());
            access.mounted_dir_path = ensure_scratch_job(&cluster, &request).await?;
        }
        let source = self.find_or_create_fuse_mount(&access, &token, options, generic)?;
        // A mount that is still at the target is dead: no process has its `/dev/fuse` descriptor
        // any more. Detach the dead mount to make room for the new one. A running container sees
        // the new mount only after the container restarts.
        unmount_lazily(&target)?;
        if let Some((dead, pod)) = existing.zip(target.ancestors().nth(4)) {
            // Also detach the `subPath` bind mounts of the dead mount, because the kubelet
            // recreates a `subPath` mount only if it is gone.
            let is_dead = |at: &Path, m: &MountTableEntry| {
                m.device_number == dead.device_number && at.starts_with(pod.join("volume-subpaths"))
            };
            mount_table()
                .iter()
                .filter(|(at, m)| is_dead(at, m))
                .try_for_each(|(at, _)| unmount_lazily(at))?;
        }
        let folder = access.mounted_dir_path.clone();
        let bound =
            tokio::task::spawn_blocking(move || bind_mount_folder(&source, &folder, &target)).await;
        bound.map_err(internal_error)?.map_err(|e| {
            self.remove_unused_mounts();
            internal_error(format!(
                "cannot mount /{}: {e}; see the mounter's log",
                access.mounted_dir_path
            ))
        })
    }

    /// Finds or makes a FUSE mount with this token and these options, and returns its mount point.
    /// The mount is not removed while the returned value lives.
    fn find_or_create_fuse_mount(
        &self,
        access: &PodVolumeAccess,
        token: &Token,
        options: MountOptions,
        generic: GenericMountOptions,
    ) -> Result<Arc<PathBuf>> {
        // With an endless token and no generic options, the id is that of the previous release,
        // whose mounts stay shared.
        let identity = match token.claims().id() {
            Some(_) => token.claims().token_identity_hash().to_string(),
            None => access.token.clone(),
        };
        let mut settings = format!("{identity} {options:?}");
        if generic.noperm {
            settings += " noperm";
        }
        if generic != GenericMountOptions::default() {
            settings += &format!(" {} {:?}", generic.flags.bits(), generic.security_options);
        }
        // A server warms only at its start, so other paths need another mount.
        let warm_paths = access.warm_paths.clone();
        if !warm_paths.is_empty() {
            settings += &format!(" {warm_paths:?}");
        }
        let (mut reserved_mount_points, mount_id_prefix) =
            (self.lock_mount_points_being_published(), short_sha256_hex(&settings));
        let ids = self.supervisor.connected_mount_ids().unwrap_or_default().into_iter();
        let mut fitting = ids.filter(|id| id.starts_with(&mount_id_prefix));
        let point = match fitting
            .find(|id| find_mount_at(&self.mount_points_dir.join(id)).is_some())
        {
            Some(id) => {
                self.supervisor.renew_token(&id, &access.token);
                self.mount_points_dir.join(id)
            }
            None => {
                let id = format!("{mount_id_prefix}-{}", ebb_client::first_unused_id_since_boot());
                let point = self.mount_points_dir.join(&id);
                let (journal, config) = (
                    Journal::create_empty_memfd().map_err(internal_error)?,
                    MountConfig::new(&point),
                );
                std::fs::create_dir(&point).map_err(internal_error)?;
                let GenericMountOptions { flags, security_options, noperm, warnings, .. } = generic;
                warnings.iter().for_each(|warning| tracing::warn!(%id, "{warning}"));
                let read_only = options.read_only;
                let config = MountConfig { read_only, flags, security_options, noperm, ..config };
                let device = mount_dev_fuse(&config, &point).map_err(internal_error)?;
                let name = format!("/{}/{}", self.kubernetes_node_name, access.volume_path);
                let (cluster, token, options) =
                    (self.meta_addresses.clone(), access.token.clone(), options.to_option_string());
                self.supervisor.add_mount(
                    FuseMountSpec { id, name, cluster, token, options, warm_paths },
                    device,
                    journal,
                );
                point
            }
        };
        let point = Arc::new(point);
        reserved_mount_points.push(Arc::downgrade(&point));
        Ok(point)
    }

    /// Unmounts the FUSE mounts that no pod uses. Their servers then exit by themselves.
    fn remove_unused_mounts(&self) {
        let mut reserved_mount_points = self.lock_mount_points_being_published();
        reserved_mount_points.retain(|point| point.strong_count() > 0);
        // The order matters: read `reserved_mount_points` first, and then the mount table. A
        // `publish_volume` call drops its reservation only after it has made its bind mount. So a
        // FUSE mount that is in use is either still reserved, or already has a bind mount in the
        // table.
        let (pinned, table) =
            (Vec::from_iter(reserved_mount_points.iter().filter_map(Weak::upgrade)), mount_table());
        for point in std::fs::read_dir(&self.mount_points_dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|e| e.path())
        {
            let device = table.iter().find(|(at, _)| *at == point).map(|(_, m)| &m.device_number);
            let is_used =
                table.iter().any(|(at, m)| Some(&m.device_number) == device && *at != point);
            if !is_used
                && pinned.iter().all(|pinned| **pinned != point)
                && unmount_lazily(&point).is_ok()
            {
                let _ = std::fs::remove_dir(point);
            }
        }
    }

    pub(crate) async fn unpublish_volume(&self, request: PublishedVolumeRequest) -> Result<()> {
        let target = canonical_target_path(&request.volume_id, &request.target_path)?;
        let _guard = self.path_locks.try_lock(&request.target_path)?;
        let job = find_mount_at(&target).and_then(|existing| self.job_and_client_of(&existing));
        unmount_lazily(&target)?;
        match std::fs::remove_dir(&target) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(internal_error(e)),
            _ => self.remove_unused_mounts(),
        }
        // End the pod's job, but don't fail if the cluster is unreachable: the pod must be removed
        // anyway, and the job then expires by itself.
        let Some((job, cluster)) = job else { return Ok(()) };
        let end = async {
            let session = cluster?.open_session().await?;
            session.0.cluster().end_job(job).await.map_err(to_grpc_status)
        };
        if let Err(error) = end.await {
            tracing::warn!(job, why = error.message(), "cannot end a pod's job: it will expire");
        }
        Ok(())
    }

    fn job_and_client_of(&self, bound: &MountTableEntry) -> Option<(u64, Result<ClusterClient>)> {
        Some((job_id_of_mount_source(&bound.root)?, self.client_of(bound)))
    }

    /// Extends the lifetime of the temporary directories (jobs) that back the ephemeral volumes of
    /// this machine's pods.
    async fn renew_scratch_jobs(&self) {
        let mut jobs_by_mount = HashMap::<_, (Vec<_>, _)>::new();
        for (_, bound) in mount_table() {
            let Some((job, Ok(cluster))) = self.job_and_client_of(&bound) else { continue };
            jobs_by_mount.entry(bound.device_number).or_insert((Vec::new(), cluster)).0.push(job);
        }
        for (jobs, cluster) in jobs_by_mount.into_values() {
            let Ok(session) = cluster.open_session().await else { continue };
            for job in jobs {
                if let Err(error) =
                    session.0.cluster().take_over_job_hold(job, SCRATCH_JOB_EXPIRY_TIMEOUT).await
                {
                    tracing::warn!(job, %error, "cannot hold a pod's job");
                }
            }
        }
    }

    pub(crate) async fn get_volume_stats(
        &self,
        request: PublishedVolumeRequest,
    ) -> Result<VolumeStatsResponse> {
        let target = canonical_target_path(&request.volume_id, &request.target_path)?;
        let missing = || Status::not_found(format!("no volume is at {}", request.target_path));
        let existing = find_mount_at(&target).ok_or_else(missing)?;
        let cluster = self.client_of(&existing)?;
        let usage = |unit, used: u64, most: u64| {
            let [used, total] = [used, most].map(|n| n.min(UNLIMITED_CAPACITY_BYTES) as i64);
            VolumeUsage { available: (total - used).max(0), total, used, unit }
        };
        if let Some(number) = job_id_of_mount_source(&existing.root) {
            let session = cluster.open_session().await?;
            let jobs = session.0.cluster().jobs().await.map_err(to_grpc_status)?;
            let job = jobs.iter().find(|job| job.id == number).ok_or_else(missing)?;
            return Ok(VolumeStatsResponse {
                usage: vec![usage(
                    messages::USAGE_UNIT_CODE_BYTES,
                    job.peak_total_file_bytes,
                    UNLIMITED_CAPACITY_BYTES,
                )],
            });
        }
        let (all, folder) = (cluster.fetch_volumes().await?, existing.root.trim_start_matches('/'));
        let volume =
            all.iter().find(|volume| is_path_within(folder, &volume.path)).ok_or_else(missing)?;
        let bytes = usage(messages::USAGE_UNIT_CODE_BYTES, volume.bytes, volume.limits.bytes);
        Ok(VolumeStatsResponse {
            usage: vec![
                bytes,
                usage(messages::USAGE_UNIT_CODE_INODES, volume.names, volume.limits.names),
            ],
        })
    }
}

#[test]
fn test_job_id_of_mount_source() {
    let roots = ["/.ebb/jobs/pod-1-5", "/.ebb/jobs/pod-5/x-7", "/volumes/a-5", "/.ebb/jobs-5"];
    assert_eq!(roots.map(job_id_of_mount_source), [Some(5), Some(5), None, None]);
}
