//! Runs all servers of a cluster on this host, as supervised processes of one program.

use crate::error::ControllerError as Error;
use crate::layout::{ClusterConfig, Layout, medium_of, prefix_of, write_atomically};
use crate::memory;
use crate::plan::NodeProcess;
use crate::process::{CommandSpec, Process};
use crate::voters::{Voters, process_name};
use ebb_dataplane_protocol::{Medium, NodeId};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A server's role in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The embedded S3 server.
    S3,
    /// A voter of the metadata plane, by its number.
    Meta(u64),
    /// A data node, by its process's name.
    Data(String),
    /// The S3 gateway.
    Gateway,
}

impl Role {
    /// The name of the role's process.
    pub fn name(&self) -> Cow<'_, str> {
        match self {
            Self::S3 => "s3".into(),
            Self::Meta(id) => process_name(*id).into(),
            Self::Data(name) => name.into(),
            Self::Gateway => "gateway".into(),
        }
    }
}

/// Writes a role's configuration and returns the command that runs it. The program `ebb` implements
/// this trait, so this crate needs no server's code.
pub trait Launch: Send + Sync {
    /// The command of a role. Called before each start, with the ports that are known by then.
    fn command(
        &self,
        role: &Role,
        layout: &Layout,
        config: &ClusterConfig,
    ) -> Result<CommandSpec, Error>;
}

/// Maximum number of node ids that are remembered for one data node process, which gets a new id
/// whenever it loses its store.
const REMEMBERED_NODE_IDS_MAX: usize = 16;
/// How long a server has to exit after SIGTERM, before it gets SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// All processes of a local cluster.
pub struct LocalCluster<L> {
    /// The cluster's directory.
    pub layout: Layout,
    /// The cluster's configuration. Ports are filled in when they are known.
    pub config: ClusterConfig,
    launch: L,
    s3: Option<Process>,
    gateway: Process,
    voters: BTreeMap<u64, Process>,
    nodes: BTreeMap<String, Process>,
    demand: memory::Demand,
}

impl<L: Launch> LocalCluster<L> {
    /// Finds the servers that are already running, by their pid files. Starts nothing.
    pub fn adopt(layout: Layout, config: ClusterConfig, launch: L) -> Result<Self, Error> {
        let s3 = config.embedded_s3.then(|| Process::adopt(&layout, &Role::S3.name()));
        let mut nodes = BTreeMap::new();
        let dir = layout.nodes();
        std::fs::create_dir_all(&dir).map_err(Error::file("create", &dir))?;
        for entry in std::fs::read_dir(&dir).map_err(Error::file("read", &dir))? {
            let name = entry.map_err(Error::file("read", &dir))?.file_name();
            if let Some(name) = name.to_str().filter(|n| medium_of(n).is_some()) {
                nodes.insert(name.to_owned(), Process::adopt(&layout, name));
            }
        }
        let (voters, demand) = Default::default();
        let gateway = Process::adopt(&layout, &Role::Gateway.name());
        let mut cluster = Self { layout, config, launch, s3, gateway, voters, nodes, demand };
        cluster.find_voters();
        cluster.find_former_voters()?;
        Ok(cluster)
    }

    /// Restarts servers that died. A port that a server chose is kept for its next start, so that
    /// clients find the server again.
    pub fn supervise(&mut self) -> Result<(), Error> {
        let known = self.config.clone();
        if let Some(s3) = &mut self.s3 {
            if !s3.check() {
                let spec = self.launch.command(&Role::S3, &self.layout, &self.config)?;
                s3.ensure_running(&self.layout, &spec)?;
            }
            if let Some(port) = port_of(s3, &self.layout) {
                self.config.s3_port = port;
            }
            if self.config.s3_port == 0 {
                return Ok(());
            }
        }
        if let Some(voters) = Voters::load(&self.layout)? {
            self.config.voters = voters.voters;
        }
        self.find_voters();
        for voter in self.config.voters() {
            let role = Role::Meta(voter.id);
            let Some(process) = self.voters.get_mut(&voter.id) else { continue };
            // A running voter's configuration file isn't written again: it shows what the voter
            // started with.
            if !process.check() {
                let spec = self.launch.command(&role, &self.layout, &self.config)?;
                process.ensure_running(&self.layout, &spec)?;
            }
        }
        if self.config.voters.is_empty()
            && let Some(port) = self.voters.get(&1).and_then(|p| port_of(p, &self.layout))
        {
            self.config.meta_port = port;
        }
        if self.voters.values().all(|p| p.ready(&self.layout).is_some()) {
            // All metadata servers are running, so this cluster now owns the bucket. Clear the
            // flag, so that later starts don't take the bucket from another cluster.
            self.config.steal_bucket = false;
        }
        if !self.config.tuning.gateway.is_empty() && !self.config.meta_addresses().is_empty() {
            if !self.gateway.check() {
                let spec = self.launch.command(&Role::Gateway, &self.layout, &self.config)?;
                self.gateway.ensure_running(&self.layout, &spec)?;
            }
            if let Some(port) = port_of(&self.gateway, &self.layout) {
                self.config.gateway_port = port;
            }
            if let Some(port) = port_in(&self.gateway, &self.layout, "page") {
                self.config.page_port = port;
            }
        }
        if self.config != known {
            self.layout.save(&self.config)?;
        }
        if !self.config.meta_addresses().is_empty() {
            for process in self.nodes.values_mut() {
                if process.check() {
                    Record::save_if_changed(&self.layout, process)?;
                    continue;
                }
                if medium_of(process.name()) == Some(Medium::Memory)
                    && let Err(error) = memory::make_directory(&self.layout.node(process.name()))
                {
                    // Go on without the memory node: other nodes take its placement groups, and
                    // `desired_memory_nodes` warns the operator.
                    tracing::debug!(%error, "cannot start the memory node");
                    continue;
                }
                let role = Role::Data(process.name().to_owned());
                process.ensure_running(
                    &self.layout,
                    &self.launch.command(&role, &self.layout, &self.config)?,
                )?;
            }
        }
        Ok(())
    }

    /// Begins to supervise each configured metadata server that isn't supervised yet.
    fn find_voters(&mut self) {
        for voter in self.config.voters() {
            let adopt = || Process::adopt(&self.layout, &process_name(voter.id));
            self.voters.entry(voter.id).or_insert_with(adopt);
        }
    }

    /// Finds metadata servers that were removed from the Raft group, but whose directories an
    /// earlier controller didn't delete. Without `voters.json` no server was ever removed.
    fn find_former_voters(&mut self) -> Result<(), Error> {
        let Some(Voters { next, .. }) = Voters::load(&self.layout)? else { return Ok(()) };
        for id in (1..next).filter(|id| self.layout.meta(*id).is_dir()) {
            let adopt = || Process::adopt(&self.layout, &process_name(id));
            self.voters.entry(id).or_insert_with(adopt);
        }
        Ok(())
    }

    /// Stops the metadata servers that were removed from the Raft group, and deletes their
    /// directories.
    pub async fn retire_voters(&mut self) -> Result<(), Error> {
        if let Some(voters) = Voters::load(&self.layout)? {
            self.config.voters = voters.voters;
        }
        let wanted: Vec<u64> = self.config.voters().iter().map(|v| v.id).collect();
        let gone: Vec<u64> =
            self.voters.keys().copied().filter(|id| !wanted.contains(id)).collect();
        for id in gone {
            if let Some(mut process) = self.voters.remove(&id) {
                process.stop(&self.layout, STOP_GRACE).await;
                tracing::info!(voter = id, "retired");
            }
            remove(&self.layout.meta(id))?;
        }
        Ok(())
    }

    /// The addresses of all voters, when at least one voter serves.
    pub fn meta_addresses(&self) -> Option<Vec<String>> {
        let serves = self.voters.values().any(|p| p.ready(&self.layout).is_some());
        let addresses = self.config.meta_addresses();
        (serves && !addresses.is_empty()).then_some(addresses)
    }

    /// The embedded S3 server's URL, when its port is known.
    pub fn s3_url(&self) -> Option<String> {
        self.s3.as_ref()?;
        (self.config.s3_port != 0)
            .then(|| format!("http://{}", self.config.address(self.config.s3_port)))
    }

    /// The data nodes' processes, with the node ids under which they registered.
    pub fn node_processes(&self, medium: Medium) -> Vec<NodeProcess> {
        self.nodes
            .values()
            .filter(|p| medium_of(p.name()) == Some(medium))
            .map(|p| {
                let node = Record::load(&self.layout, p.name()).map(|r| NodeId(r.node));
                let mut former_node_ids = Record::ids(&self.layout, p.name());
                former_node_ids.retain(|id| Some(*id) != node);
                let has_failed = p.pid().is_none() && p.restarts() > 0;
                NodeProcess {
                    name: p.name().to_owned(),
                    node,
                    former_node_ids,
                    has_failed,
                    rank: 0,
                }
            })
            .collect()
    }

    /// The desired number of memory nodes, given the number of latency-sensitive `jobs`. The error
    /// is a warning for the operator, and says why this machine can't have a memory node.
    pub fn desired_memory_nodes(&mut self, jobs: u32, now_ms: u64) -> Result<usize, String> {
        let bytes = self.config.tuning.memory_bytes;
        let mut nodes = self.nodes.keys().filter(|name| medium_of(name) == Some(Medium::Memory));
        let is_running = nodes.any(|name| memory::directory(&self.layout.node(name)).is_some());
        let is_wanted = bytes > 0 && self.demand.wants_node(jobs, is_running, now_ms);
        if is_wanted && !is_running {
            memory::check(bytes, self.config.tuning.node_memory_bytes())?;
        }
        Ok(usize::from(is_wanted))
    }

    /// Adds a data node. The next `supervise` starts it.
    pub fn start_node(&mut self, medium: Medium) -> Result<(), Error> {
        let prefix = prefix_of(medium);
        let last =
            self.nodes.keys().filter_map(|n| n.strip_prefix(prefix)?.parse::<u32>().ok()).max();
        let name = format!("{prefix}{}", last.unwrap_or(0) + 1);
        let dir = self.layout.node(&name);
        match medium {
            Medium::Device => std::fs::create_dir_all(&dir).map_err(Error::file("create", &dir))?,
            Medium::Memory => memory::make_directory(&dir)?,
        }
        self.nodes.insert(name.clone(), Process::adopt(&self.layout, &name));
        Ok(())
    }

    /// Stops a data node for good and deletes its store. Only for nodes in the state `Gone` (I8).
    pub async fn retire_node(&mut self, name: &str) -> Result<(), Error> {
        if let Some(mut process) = self.nodes.remove(name) {
            process.stop(&self.layout, STOP_GRACE).await;
        }
        let _ = std::fs::remove_file(Record::ids_path(&self.layout, name));
        self.remove_store(name)
    }

    fn remove_store(&self, name: &str) -> Result<(), Error> {
        let dir = self.layout.node(name);
        if medium_of(name) == Some(Medium::Memory)
            && let Some(target) = memory::directory(&dir)
        {
            remove(&target)?;
        }
        remove(&dir)
    }

    /// A warning for each data node that has failed, and has not served since.
    pub fn failures(&self) -> Vec<String> {
        let warning = |p: &Process| {
            Some(format!("{} does not start; trying again. {}", p.name(), p.failure(&self.layout)?))
        };
        self.nodes.values().filter_map(warning).collect()
    }

    /// Stops all processes: data nodes first, then the metadata servers, then S3.
    pub async fn stop_all(&mut self) {
        self.gateway.stop(&self.layout, STOP_GRACE).await;
        for process in self.nodes.values_mut() {
            process.stop(&self.layout, STOP_GRACE).await;
        }
        let layout = &self.layout;
        let voters = self.voters.values_mut().map(|p| p.stop(layout, STOP_GRACE));
        futures::future::join_all(voters).await;
        if let Some(s3) = &mut self.s3 {
            s3.stop(&self.layout, STOP_GRACE).await;
        }
    }

    /// Deletes the metadata and the nodes' stores after a clean `ebb down`: the bucket has
    /// everything.
    pub fn wipe(&self) -> Result<(), Error> {
        let voters = self.config.voters();
        let empty = |dir: PathBuf| {
            remove(&dir)?;
            std::fs::create_dir(&dir).map_err(Error::file("create", &dir))
        };
        voters.iter().try_for_each(|v| empty(self.layout.meta(v.id)))?;
        self.nodes.keys().try_for_each(|name| self.remove_store(name))?;
        empty(self.layout.nodes())?;
        if let Some(mut voters) = Voters::load(&self.layout)? {
            voters.reset_to_bootstrap();
            voters.save(&self.layout)?;
        }
        Ok(())
    }
}

fn remove(dir: &Path) -> Result<(), Error> {
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(Error::file("remove", dir)(e)),
        _ => Ok(()),
    }
}

/// Returns the port on which a server listens, from `{"address": "host:port"}` in the file that it
/// writes when it is ready.
fn port_of(process: &Process, layout: &Layout) -> Option<u16> {
    port_in(process, layout, "address")
}

/// Returns the port of the `host:port` under `key`, in the JSON file that a server writes when it
/// is ready.
fn port_in(process: &Process, layout: &Layout, key: &str) -> Option<u16> {
    let ready = process.ready(layout)?;
    ready.get(key)?.as_str()?.rsplit_once(':')?.1.parse().ok()
}

/// A data node's id and ports, which it writes to its ready file once it has registered. The
/// controller keeps a copy in the node's directory.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Record {
    /// The node's id.
    pub node: u32,
    /// The ports on which the data node listens, one per core.
    pub ports: Vec<u16>,
}

impl Record {
    fn path(layout: &Layout, name: &str) -> PathBuf {
        layout.node(name).join("registered.json")
    }

    /// The file with a process's node ids. It is outside the node's directory, so that it survives
    /// the loss of that directory.
    fn ids_path(layout: &Layout, name: &str) -> PathBuf {
        layout.nodes().join(format!("ids-{name}"))
    }

    /// The node ids that a process has had, oldest first. A node with an empty store gets a new id.
    fn ids(layout: &Layout, name: &str) -> Vec<NodeId> {
        let text = std::fs::read_to_string(Self::ids_path(layout, name)).unwrap_or_default();
        let ids: Vec<u32> = serde_json::from_str(&text).unwrap_or_default();
        ids.into_iter().map(NodeId).collect()
    }

    /// Reads the saved id and ports of the data node with this process name.
    pub fn load(layout: &Layout, name: &str) -> Option<Self> {
        serde_json::from_str(&std::fs::read_to_string(Self::path(layout, name)).ok()?).ok()
    }

    /// Copies a running data node's id and ports from its ready file into its directory, if they
    /// have changed.
    fn save_if_changed(layout: &Layout, process: &Process) -> Result<(), Error> {
        let Some(ready) = process.ready(layout) else { return Ok(()) };
        let Ok(reported) = serde_json::from_value::<Self>(ready) else { return Ok(()) };
        // Save nothing if the node's directory was deleted while the node runs. The node's next
        // process creates the directory again.
        let has_changed = Self::load(layout, process.name()).as_ref() != Some(&reported);
        if !has_changed || !layout.node(process.name()).is_dir() {
            return Ok(());
        }
        let mut ids = Self::ids(layout, process.name());
        if !ids.contains(&NodeId(reported.node)) {
            ids.push(NodeId(reported.node));
            // Keep only the newest ids.
            ids.drain(..ids.len().saturating_sub(REMEMBERED_NODE_IDS_MAX));
            let text = serde_json::to_vec(&ids.iter().map(|id| id.0).collect::<Vec<_>>());
            let path = Self::ids_path(layout, process.name());
            write_atomically(&path, &text.unwrap_or_default())?;
        }
        let text = serde_json::to_vec(&reported).unwrap_or_default();
        write_atomically(&Self::path(layout, process.name()), &text)
    }
}
