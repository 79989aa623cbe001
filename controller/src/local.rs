//! Runs all servers of a cluster on this host, as supervised processes of one program.

use crate::error::ControllerError as Error;
use crate::layout::{
    ClusterConfig, ClusterDir, medium_of_node_name, node_name_prefix, write_atomically,
};
use crate::memory;
use crate::plan::NodeProcess;
use crate::process::{CommandSpec, SupervisedProcess};
use crate::program;
use crate::roll::LocalServer;
use crate::voters::{LocalVoters, process_name};
use ebb_dataplane_protocol::{NodeId, StorageMedium};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A server's role in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerRole {
    /// The embedded S3 server.
    S3,
    /// A voter of the metadata plane, by its number.
    Meta(u64),
    /// A data node, by its process's name.
    Data(String),
    /// The S3 gateway.
    Gateway,
}

impl ServerRole {
    /// The name of the role's process.
    pub fn process_name(&self) -> Cow<'_, str> {
        match self {
            Self::S3 => "s3".into(),
            Self::Meta(id) => process_name(*id).into(),
            Self::Data(name) => name.into(),
            Self::Gateway => "gateway".into(),
        }
    }
}

/// Prepares the start of a server process, such as a metadata server or a data node: writes its
/// configuration file, and returns its command line. The program `ebb` implements this trait, so
/// this crate needn't depend on the servers' code.
pub trait ServerLauncher: Send + Sync {
    /// Returns the command line that starts the server `role`, after writing the server's
    /// configuration. Called before each start, so `config` has the ports that are known by then.
    fn prepare_start_command(
        &self,
        role: &ServerRole,
        layout: &ClusterDir,
        config: &ClusterConfig,
    ) -> Result<CommandSpec, Error>;
}

/// Maximum number of node ids that are remembered for one data node process. The process gets a new
/// id whenever its device files are lost. The old ids tell the planner which nodes won't return,
/// and can be removed from the cluster map.
const NODE_IDS_PER_PROCESS_MAX: usize = 16;
/// How long a server has to exit after SIGINT, before it gets SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// At most this many former gateways finish their uploads. Any user can keep each one busy.
const RELEASED_GATEWAYS_MAX: usize = 2;

/// All processes of a local cluster.
pub struct LocalCluster<L> {
    /// The directory with the cluster's configuration, data, logs and pid files.
    pub cluster_dir: ClusterDir,
    /// The cluster's configuration. Ports are filled in when they are known.
    pub config: ClusterConfig,
    launcher: L,
    embedded_s3_process: Option<SupervisedProcess>,
    gateway_process: SupervisedProcess,
    /// Former gateways that finish their multipart uploads (R129).
    released_gateways: Vec<SupervisedProcess>,
    voter_processes_by_id: BTreeMap<u64, SupervisedProcess>,
    data_nodes_by_name: BTreeMap<String, SupervisedProcess>,
    memory_node_idle_timer: memory::MemoryNodeIdleTimer,
}

impl<L: ServerLauncher> LocalCluster<L> {
    /// Finds the servers that are already running, by their pid files. Starts nothing.
    pub fn attach_to_running_servers(
        layout: ClusterDir,
        config: ClusterConfig,
        launcher: L,
    ) -> Result<Self, Error> {
        let embedded_s3_process = config
            .embedded_s3
            .then(|| SupervisedProcess::adopt(&layout, &ServerRole::S3.process_name()));
        let mut data_nodes_by_name = BTreeMap::new();
        let dir = layout.data_nodes_dir();
        std::fs::create_dir_all(&dir).map_err(Error::wrap_io_error("create", &dir))?;
        for entry in std::fs::read_dir(&dir).map_err(Error::wrap_io_error("read", &dir))? {
            let name = entry.map_err(Error::wrap_io_error("read", &dir))?.file_name();
            if let Some(name) = name.to_str().filter(|n| medium_of_node_name(n).is_some()) {
                data_nodes_by_name.insert(name.to_owned(), SupervisedProcess::adopt(&layout, name));
            }
        }
        let (voter_processes_by_id, memory_node_idle_timer) = Default::default();
        let gateway_process =
            SupervisedProcess::adopt(&layout, &ServerRole::Gateway.process_name());
        let mut cluster = Self {
            released_gateways: SupervisedProcess::adopt_released(&layout),
            cluster_dir: layout,
            config,
            launcher,
            embedded_s3_process,
            gateway_process,
            voter_processes_by_id,
            data_nodes_by_name,
            memory_node_idle_timer,
        };
        cluster.adopt_configured_voters();
        cluster.adopt_removed_voters()?;
        Ok(cluster)
    }

    /// Restarts servers that died. A port that a server chose is kept for its next start, so that
    /// clients find the server again.
    pub fn supervise(&mut self) -> Result<(), Error> {
        // `ebb up` may change the size while the cluster runs.
        if let Ok(saved) = self.cluster_dir.load_config() {
            self.config.node_capacity_bytes = saved.node_capacity_bytes;
        }
        let known = self.config.clone();
        self.start_unless_running(&ServerRole::S3)?;
        if let Some(s3) = &self.embedded_s3_process {
            if let Some(port) = s3.port_in_ready_file(&self.cluster_dir, "address") {
                self.config.s3_port = port;
            }
            if self.config.s3_port == 0 {
                return Ok(());
            }
        }
        if let Some(voters) = LocalVoters::load(&self.cluster_dir)? {
            self.config.voters = voters.voters;
        }
        self.adopt_configured_voters();
        for voter in self.config.voters() {
            self.start_unless_running(&ServerRole::Meta(voter.id))?;
        }
        if self.config.voters.is_empty()
            && let Some(voter) = self.voter_processes_by_id.get(&1)
            && let Some(port) = voter.port_in_ready_file(&self.cluster_dir, "address")
        {
            self.config.meta_port = port;
        }
        if self.voter_processes_by_id.values().all(|p| p.is_ready(&self.cluster_dir)) {
            // All metadata servers are running, so this cluster now owns the S3 bucket.
            // `steal_bucket` allowed it to take the bucket from another cluster. Clear that
            // permission, so that later starts don't use it again.
            self.config.steal_bucket = false;
            // A read-only cluster signs nothing, and goes on reading the bucket's users.
            self.config.trust_users &= self.config.read_only;
        }
        self.track_released_gateways();
        if !self.config.tuning.gateway.is_empty() && !self.config.meta_addresses().is_empty() {
            self.start_unless_running(&ServerRole::Gateway)?;
            let port = |key| self.gateway_process.port_in_ready_file(&self.cluster_dir, key);
            self.config.gateway_port = port("address").unwrap_or(self.config.gateway_port);
            self.config.page_port = port("page").unwrap_or(self.config.page_port);
        }
        if self.config != known {
            self.cluster_dir.save_config(&self.config)?;
        }
        if !self.config.meta_addresses().is_empty() {
            for process in self.data_nodes_by_name.values_mut() {
                if process.poll_is_running() {
                    NodeRegistration::save_if_changed(&self.cluster_dir, process)?;
                    continue;
                }
                if medium_of_node_name(process.name()) == Some(StorageMedium::Memory)
                    && let Err(error) = memory::ensure_tmpfs_dir_and_symlink(
                        &self.cluster_dir.data_node_dir(process.name()),
                    )
                {
                    // Go on without this RAM-backed data node: other nodes take its placement
                    // groups, and `desired_memory_node_count` warns the operator.
                    tracing::debug!(%error, "cannot start the memory node");
                    continue;
                }
                let role = ServerRole::Data(process.name().to_owned());
                process.ensure_running(
                    &self.cluster_dir,
                    &self.launcher.prepare_start_command(&role, &self.cluster_dir, &self.config)?,
                )?;
            }
        }
        Ok(())
    }

    fn process_mut(&mut self, role: &ServerRole) -> Option<&mut SupervisedProcess> {
        match role {
            ServerRole::S3 => self.embedded_s3_process.as_mut(),
            ServerRole::Meta(id) => self.voter_processes_by_id.get_mut(id),
            ServerRole::Data(name) => self.data_nodes_by_name.get_mut(name),
            ServerRole::Gateway => Some(&mut self.gateway_process),
        }
    }

    /// Starts a server that isn't running. A running server's configuration file isn't written
    /// again: it shows what the server started with.
    fn start_unless_running(&mut self, role: &ServerRole) -> Result<(), Error> {
        if self.process_mut(role).is_none_or(SupervisedProcess::poll_is_running) {
            return Ok(());
        }
        let layout = self.cluster_dir.clone();
        let spec = self.launcher.prepare_start_command(role, &layout, &self.config)?;
        self.process_mut(role).map_or(Ok(()), |p| p.ensure_running(&layout, &spec).map(drop))
    }

    /// Begins to supervise each configured metadata server that isn't supervised yet.
    fn adopt_configured_voters(&mut self) {
        for voter in self.config.voters() {
            let adopt = || SupervisedProcess::adopt(&self.cluster_dir, &process_name(voter.id));
            self.voter_processes_by_id.entry(voter.id).or_insert_with(adopt);
        }
    }

    /// Finds metadata servers that were removed from the Raft group, but whose directories an
    /// earlier controller didn't delete. Without `voters.json` no server was ever removed.
    fn adopt_removed_voters(&mut self) -> Result<(), Error> {
        let Some(LocalVoters { next, .. }) = LocalVoters::load(&self.cluster_dir)? else {
            return Ok(());
        };
        for id in (1..next).filter(|id| self.cluster_dir.voter_dir(*id).is_dir()) {
            let adopt = || SupervisedProcess::adopt(&self.cluster_dir, &process_name(id));
            self.voter_processes_by_id.entry(id).or_insert_with(adopt);
        }
        Ok(())
    }

    /// Stops the metadata servers that were removed from the Raft group, and deletes their
    /// directories.
    pub async fn retire_removed_voters(&mut self) -> Result<(), Error> {
        if let Some(voters) = LocalVoters::load(&self.cluster_dir)? {
            self.config.voters = voters.voters;
        }
        let wanted: Vec<u64> = self.config.voters().iter().map(|v| v.id).collect();
        let gone: Vec<u64> =
            self.voter_processes_by_id.keys().copied().filter(|id| !wanted.contains(id)).collect();
        for id in gone {
            if let Some(mut process) = self.voter_processes_by_id.remove(&id) {
                process.stop(&self.cluster_dir, STOP_GRACE).await;
                tracing::info!(voter = id, "retired");
            }
            remove_dir_if_exists(&self.cluster_dir.voter_dir(id))?;
        }
        Ok(())
    }

    /// The addresses of all voters, when at least one voter serves.
    pub fn meta_addresses(&self) -> Option<Vec<String>> {
        let serves = self.voter_processes_by_id.values().any(|p| p.is_ready(&self.cluster_dir));
        let addresses = self.config.meta_addresses();
        (serves && !addresses.is_empty()).then_some(addresses)
    }

    /// The embedded S3 server's URL, when its port is known.
    pub fn s3_url(&self) -> Option<String> {
        self.embedded_s3_process.as_ref()?;
        (self.config.s3_port != 0)
            .then(|| format!("http://{}", self.config.address_with_port(self.config.s3_port)))
    }

    /// The data nodes' processes, with the node ids under which they registered.
    pub fn node_processes(&self, medium: StorageMedium) -> Vec<NodeProcess> {
        self.data_nodes_by_name
            .values()
            .filter(|p| medium_of_node_name(p.name()) == Some(medium))
            .map(|p| {
                let node =
                    NodeRegistration::load(&self.cluster_dir, p.name()).map(|r| NodeId(r.node));
                let mut former_node_ids =
                    NodeRegistration::load_used_node_ids(&self.cluster_dir, p.name());
                former_node_ids.retain(|id| Some(*id) != node);
                let has_failed = p.pid().is_none() && p.restart_count() > 0;
                NodeProcess {
                    name: p.name().to_owned(),
                    node,
                    former_node_ids,
                    has_failed,
                    scale_up_order: 0,
                }
            })
            .collect()
    }

    /// Returns how many RAM-backed data nodes this machine should run: 0 or 1. `jobs` is the number
    /// of jobs that asked to keep their temporary files in RAM. The error is a warning for the
    /// operator, and says why this machine can't run such a node.
    pub fn desired_memory_node_count(&mut self, jobs: u32, now_ms: u64) -> Result<usize, String> {
        let bytes = self.config.tuning.memory_bytes;
        let mut nodes = self
            .data_nodes_by_name
            .keys()
            .filter(|name| medium_of_node_name(name) == Some(StorageMedium::Memory));
        let is_running = nodes.any(|name| {
            memory::tmpfs_dir_if_owned_by_euid(&self.cluster_dir.data_node_dir(name)).is_some()
        });
        let is_wanted = bytes > 0
            && self.memory_node_idle_timer.is_memory_node_needed(jobs, is_running, now_ms);
        if is_wanted && !is_running {
            memory::check_host_supports_memory_node(
                bytes,
                self.config.tuning.node_memory_bytes_max(bytes),
            )?;
        }
        Ok(usize::from(is_wanted))
    }

    /// Adds a data node. The next `supervise` starts it.
    pub fn add_data_node(&mut self, medium: StorageMedium) -> Result<(), Error> {
        let prefix = node_name_prefix(medium);
        let last = self
            .data_nodes_by_name
            .keys()
            .filter_map(|n| n.strip_prefix(prefix)?.parse::<u32>().ok())
            .max();
        let name = format!("{prefix}{}", last.unwrap_or(0) + 1);
        let dir = self.cluster_dir.data_node_dir(&name);
        match medium {
            StorageMedium::Device => {
                std::fs::create_dir_all(&dir).map_err(Error::wrap_io_error("create", &dir))?
            }
            StorageMedium::Memory => memory::ensure_tmpfs_dir_and_symlink(&dir)?,
        }
        self.data_nodes_by_name
            .insert(name.clone(), SupervisedProcess::adopt(&self.cluster_dir, &name));
        Ok(())
    }

    /// Stops a data node for good, and deletes its device files. Call this only for a node in the
    /// state `Gone`, because any other node may have the last copy of dirty data (I8).
    pub async fn retire_node(&mut self, name: &str) -> Result<(), Error> {
        if let Some(mut process) = self.data_nodes_by_name.remove(name) {
            process.stop(&self.cluster_dir, STOP_GRACE).await;
        }
        let _ = std::fs::remove_file(NodeRegistration::used_node_ids_file_path(
            &self.cluster_dir,
            name,
        ));
        self.remove_data_node_dir(name)
    }

    fn remove_data_node_dir(&self, name: &str) -> Result<(), Error> {
        let dir = self.cluster_dir.data_node_dir(name);
        if medium_of_node_name(name) == Some(StorageMedium::Memory)
            && let Some(target) = memory::tmpfs_dir_if_owned_by_euid(&dir)
        {
            remove_dir_if_exists(&target)?;
        }
        remove_dir_if_exists(&dir)
    }

    /// Lists all servers of this machine, for a rolling upgrade.
    pub fn servers(&self) -> Vec<LocalServer> {
        let s3 = self.embedded_s3_process.iter().map(|p| (ServerRole::S3, p));
        let voters = self.voter_processes_by_id.iter().map(|(id, p)| (ServerRole::Meta(*id), p));
        let nodes = self.data_nodes_by_name.iter().map(|(n, p)| (ServerRole::Data(n.clone()), p));
        let has_gateway =
            !self.config.tuning.gateway.is_empty() || self.gateway_process.pid().is_some();
        let gateway = has_gateway.then_some((ServerRole::Gateway, &self.gateway_process));
        let describe = |(role, process): (ServerRole, &SupervisedProcess)| {
            let ready = process.read_ready_file(&self.cluster_dir);
            let node = ready.as_ref().and_then(|ready| ready.get("node")?.as_u64());
            LocalServer {
                role,
                node: node.map(|id| NodeId(id as u32)),
                is_ready: ready.is_some(),
                is_outdated: process.pid().is_some_and(program::is_outdated),
            }
        };
        s3.chain(voters).chain(nodes).chain(gateway).map(describe).collect()
    }

    /// Makes room for a successor if the gateway has closed its ports, and forgets former gateways
    /// that have ended.
    fn track_released_gateways(&mut self) {
        let layout = &self.cluster_dir;
        match self.gateway_process.release_if_ports_closed(layout) {
            Ok(released) => self.released_gateways.extend(released),
            // A full disk must not keep the controller from restarting data nodes.
            Err(error) => tracing::warn!(%error, "cannot start the next gateway yet"),
        }
        let ended = self.released_gateways.extract_if(.., |gateway| !gateway.poll_is_running());
        ended.for_each(|mut gateway| gateway.forget(layout));
        SupervisedProcess::kill_oldest_released(&mut self.released_gateways, RELEASED_GATEWAYS_MAX);
    }

    /// Stops a server, and starts it again from this controller's executable, with its data.
    pub async fn restart(&mut self, role: &ServerRole) -> Result<(), Error> {
        let layout = self.cluster_dir.clone();
        if let Some(process) = self.process_mut(role) {
            process.stop(&layout, STOP_GRACE).await;
        }
        self.supervise()
    }

    /// A warning for each data node that has failed, and has not served since.
    pub fn node_failure_warnings(&self) -> Vec<String> {
        let warning = |p: &SupervisedProcess| {
            Some(format!(
                "{} does not start; trying again. {}",
                p.name(),
                p.last_exit_error(&self.cluster_dir)?
            ))
        };
        self.data_nodes_by_name.values().filter_map(warning).collect()
    }

    /// Stops all processes: the gateway first, then the data nodes, then the metadata servers, then
    /// S3.
    pub async fn stop_all(&mut self) {
        self.gateway_process.stop(&self.cluster_dir, STOP_GRACE).await;
        // A gateway that finishes uploads ends at its second signal.
        for gateway in self.released_gateways.iter_mut().chain([&mut self.gateway_process]) {
            gateway.stop_even_if_ports_closed(&self.cluster_dir, STOP_GRACE).await;
        }
        for process in self.data_nodes_by_name.values_mut() {
            process.stop(&self.cluster_dir, STOP_GRACE).await;
        }
        let layout = &self.cluster_dir;
        let voters = self.voter_processes_by_id.values_mut().map(|p| p.stop(layout, STOP_GRACE));
        futures::future::join_all(voters).await;
        if let Some(s3) = &mut self.embedded_s3_process {
            s3.stop(&self.cluster_dir, STOP_GRACE).await;
        }
    }

    /// Deletes the metadata and the nodes' stores after a clean `ebb down`: the bucket has
    /// everything.
    pub fn wipe_metadata_and_node_dirs(&self) -> Result<(), Error> {
        let voters = self.config.voters();
        let empty = |dir: PathBuf| {
            remove_dir_if_exists(&dir)?;
            std::fs::create_dir(&dir).map_err(Error::wrap_io_error("create", &dir))
        };
        voters.iter().try_for_each(|v| empty(self.cluster_dir.voter_dir(v.id)))?;
        self.data_nodes_by_name.keys().try_for_each(|name| self.remove_data_node_dir(name))?;
        empty(self.cluster_dir.data_nodes_dir())?;
        if let Some(mut voters) = LocalVoters::load(&self.cluster_dir)? {
            voters.reset_for_new_raft_group();
            voters.save(&self.cluster_dir)?;
        }
        Ok(())
    }
}

fn remove_dir_if_exists(dir: &Path) -> Result<(), Error> {
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::wrap_io_error("remove", dir)(e))
        }
        _ => Ok(()),
    }
}

/// A data node's id and ports, which it writes to its ready file once it has registered. The
/// controller keeps a copy in the node's directory.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeRegistration {
    /// The node's id.
    pub node: u32,
    /// The ports on which the data node listens, one per core.
    pub ports: Vec<u16>,
}

impl NodeRegistration {
    fn file_path(layout: &ClusterDir, name: &str) -> PathBuf {
        layout.data_node_dir(name).join("registered.json")
    }

    /// Returns the path of the file that lists the node ids that the data node `name` has had, at
    /// most [`NODE_IDS_PER_PROCESS_MAX`]. A data node gets a new id whenever its directory is lost,
    /// so the file is outside that directory.
    fn used_node_ids_file_path(layout: &ClusterDir, name: &str) -> PathBuf {
        layout.data_nodes_dir().join(format!("ids-{name}"))
    }

    /// Returns the last [`NODE_IDS_PER_PROCESS_MAX`] node ids that the data node `name` has had,
    /// oldest first. A data node gets a new id whenever it starts with an empty store.
    fn load_used_node_ids(layout: &ClusterDir, name: &str) -> Vec<NodeId> {
        let text = std::fs::read_to_string(Self::used_node_ids_file_path(layout, name))
            .unwrap_or_default();
        let ids: Vec<u32> = serde_json::from_str(&text).unwrap_or_default();
        ids.into_iter().map(NodeId).collect()
    }

    /// Reads the saved id and ports of the data node with this process name.
    pub fn load(layout: &ClusterDir, name: &str) -> Option<Self> {
        serde_json::from_str(&std::fs::read_to_string(Self::file_path(layout, name)).ok()?).ok()
    }

    /// Saves a running data node's id and ports to `registered.json` in the node's directory, if
    /// they have changed. The values come from the file that the node writes once it is ready to
    /// serve.
    fn save_if_changed(layout: &ClusterDir, process: &SupervisedProcess) -> Result<(), Error> {
        let Some(ready) = process.read_ready_file(layout) else { return Ok(()) };
        let Ok(reported) = serde_json::from_value::<Self>(ready) else { return Ok(()) };
        // Save nothing if the node's directory was deleted while the node runs. The node's next
        // process creates the directory again.
        let has_changed = Self::load(layout, process.name()).as_ref() != Some(&reported);
        if !has_changed || !layout.data_node_dir(process.name()).is_dir() {
            return Ok(());
        }
        let mut ids = Self::load_used_node_ids(layout, process.name());
        if !ids.contains(&NodeId(reported.node)) {
            ids.push(NodeId(reported.node));
            // Keep only the newest ids.
            ids.drain(..ids.len().saturating_sub(NODE_IDS_PER_PROCESS_MAX));
            let text = serde_json::to_vec(&ids.iter().map(|id| id.0).collect::<Vec<_>>());
            let path = Self::used_node_ids_file_path(layout, process.name());
            write_atomically(&path, &text.unwrap_or_default())?;
        }
        let text = serde_json::to_vec(&reported).unwrap_or_default();
        write_atomically(&Self::file_path(layout, process.name()), &text)
    }
}
