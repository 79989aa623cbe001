//! `ebb meta`: lists, adds and removes metadata servers, which are the voters of a Raft group.
//!
//! The Raft log says which servers are voters. In a local cluster, the voters file in the cluster's
//! directory says which processes the controller runs. So a new server is first started, and then
//! added to the Raft group, where it catches up before it votes. An old server is first removed
//! from the Raft group, and then stopped.

use super::dump;
use super::ports::find_free_ports;
use clap::{Args, Subcommand};
use ebb_cli::admin::send_admin_call_to_shard;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::ClusterDir;
use ebb_controller::voters::{LocalVoters, process_name};
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::{AdminCall, FsError, Request};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one call to the metadata leader. A call that adds a voter also waits while the voter
/// catches up with the Raft log.
pub(crate) const META_LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the start of a new server.
const SERVER_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `ebb meta add --address` waits until the leader has reached that server.
const SERVER_JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Total timeout for a new Raft voter to catch up with the leader. It must suffice for the largest
/// namespace.
const VOTER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);

/// The subcommands of `ebb meta`.
#[derive(Subcommand, Debug)]
pub(crate) enum MetaCommand {
    /// List the metadata servers: number, address, role, and lag
    List,
    /// Start and add a metadata server, or add one that runs elsewhere
    Add(MetaAddArgs),
    /// Remove a metadata server; if `ebb up` started it, stop it and delete its directory
    Remove(VoterIdArg),
    /// Replace a metadata server that is gone for good, as after a disk failure
    Replace(VoterIdArg),
    /// Write all names, attributes and object keys to a file, while the cluster serves
    Dump(dump::MetaDumpArgs),
    /// Load a dump into a new cluster on the same bucket, before its first mount
    #[command(
        long_about = "Makes the namespace from a dump, in a new cluster on the same bucket, before its first mount. \
        Use it when all metadata servers are lost, or to start without listing a large bucket. It deletes and \
        overwrites nothing in the bucket. If an object has changed since the dump, the cluster notices that when the \
        file is used. A dump doesn't contain data that only data nodes had: such a file goes back to its last object, or \
        is lost if it has none. Then the load needs --give-up-unstored. Repeat an interrupted load to continue it."
    )]
    Load(dump::MetaLoadArgs),
}

/// The command-line arguments of `ebb meta add`.
#[derive(Args, Debug)]
pub(crate) struct MetaAddArgs {
    /// Address of a server that runs elsewhere (`ebb serve meta` with `join = true`)
    #[arg(long, value_name = "HOST:PORT", requires = "id")]
    pub address: Option<String>,
    /// The `node_id` of the server at --address; it must never have been used in this cluster
    #[arg(long, value_name = "N", requires = "address")]
    pub id: Option<u64>,
}

/// The argument of `ebb meta remove` and `ebb meta replace`: which metadata server is meant.
#[derive(Args, Debug)]
pub(crate) struct VoterIdArg {
    /// The metadata server's number in `ebb meta list`
    pub voter: u64,
}

/// Runs the command `ebb meta`.
pub(crate) async fn meta_command(
    cli: &GlobalOptions,
    subcommand: &MetaCommand,
) -> Result<(), CliError> {
    match subcommand {
        MetaCommand::List => print_voters(cli).await,
        MetaCommand::Dump(to) => dump::meta_dump_command(cli, to).await,
        MetaCommand::Load(from) => dump::meta_load_command(cli, from).await,
        MetaCommand::Add(MetaAddArgs { address: Some(address), id: Some(id) }) => {
            add_voter_elsewhere(cli, *id, address).await?;
            print_voter_added_or_removed(cli, "added", *id)
        }
        MetaCommand::Add(_) => {
            let id = start_meta_server_as_voter(cli).await?;
            print_voter_added_or_removed(cli, "added", id)
        }
        MetaCommand::Remove(VoterIdArg { voter }) => {
            remove_voter(cli, *voter).await?;
            print_voter_added_or_removed(cli, "removed", *voter)?;
            let left = fetch_voters_of_shard(&find::admin_meta_client(cli)?, 0).await;
            if left.is_ok_and(|voters| voters.len() == 2) {
                output::print_note(
                    "ebb: warning: two voters are left, and the cluster needs both: add a third \
                     with `ebb meta add`",
                );
            }
            Ok(())
        }
        MetaCommand::Replace(VoterIdArg { voter }) => {
            let known = fetch_voters_of_all_shards(&find::admin_meta_client(cli)?).await?;
            if !known.iter().any(|s| s.voter.id == *voter) {
                return Err(CliError::usage(format!(
                    "there is no voter {voter}: see `ebb meta list`"
                )));
            }
            let id = start_meta_server_as_voter(cli).await?;
            remove_voter(cli, *voter).await?;
            print_voter_added_or_removed(cli, "added", id)
        }
    }
}

fn print_voter_added_or_removed(cli: &GlobalOptions, what: &str, id: u64) -> Result<(), CliError> {
    if cli.json {
        return output::print_json(&serde_json::json!({ "voter": id, "done": what }));
    }
    output::print_line(&format!("{what}: voter {id}"))
}

/// Returns the number of metadata shards, and the number of renames between them so far.
pub(crate) async fn fetch_sharding_stats(meta: &MetaClient) -> Result<(u8, u64), CliError> {
    let reply = send_admin_call_to_shard(meta, 0, AdminCall::Shards, META_LEADER_CALL_TIMEOUT);
    Ok(reply.await?.into_shards()?)
}

/// The summary that `ebb status` shows for a cluster with more than one metadata shard.
#[derive(Debug, Serialize)]
pub(crate) struct ShardSummary {
    /// The id of each metadata shard's Raft leader, indexed by shard. `None`: no leader is known.
    leaders: Vec<Option<u64>>,
    /// Renames between metadata shards so far.
    renames: u64,
}

impl fmt::Display for ShardSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let leaders = self.leaders.iter().map(|l| l.map_or("none".into(), |id| id.to_string()));
        let leaders = leaders.collect::<Vec<_>>().join(", ");
        let (n, renames) = (self.leaders.len(), self.renames);
        write!(f, "{n} shards, led by {leaders}; {renames} renames between them")
    }
}

/// Asks each metadata shard for its leader. Returns `None` if the cluster has only one shard. A
/// shard that doesn't answer within `timeout` is reported as having no leader.
pub(crate) async fn fetch_shard_leaders_if_sharded(
    meta: &MetaClient,
    timeout: Duration,
) -> Result<Option<ShardSummary>, CliError> {
    let (count, renames) = fetch_sharding_stats(meta).await?;
    if count == 1 {
        return Ok(None);
    }
    let mut leaders = Vec::new();
    for shard in 0..count {
        let reply = tokio::time::timeout(timeout, fetch_voters_of_shard(meta, shard)).await;
        let voters = reply.ok().and_then(Result::ok).unwrap_or_default();
        leaders.push(voters.iter().find(|v| v.role == VoterRole::Leader).map(|v| v.id));
    }
    Ok(Some(ShardSummary { leaders, renames }))
}

/// Returns the Raft voters of one metadata shard, as that shard's leader reports them.
pub(crate) async fn fetch_voters_of_shard(
    meta: &MetaClient,
    shard: u8,
) -> Result<Vec<VoterStatus>, CliError> {
    let reply = send_admin_call_to_shard(meta, shard, AdminCall::Voters, META_LEADER_CALL_TIMEOUT);
    Ok(reply.await?.into_voters()?)
}

/// A voter, with the metadata shard in which it votes.
#[derive(Debug, Serialize)]
struct ShardVoter {
    shard: u8,
    #[serde(flatten)]
    voter: VoterStatus,
}

/// The voters of all metadata shards.
async fn fetch_voters_of_all_shards(meta: &MetaClient) -> Result<Vec<ShardVoter>, CliError> {
    let mut shard_voters = Vec::new();
    for shard in 0..fetch_sharding_stats(meta).await?.0 {
        shard_voters.extend(
            fetch_voters_of_shard(meta, shard)
                .await?
                .into_iter()
                .map(|voter| ShardVoter { shard, voter }),
        );
    }
    Ok(shard_voters)
}

/// One metadata server's roles in all metadata shards. It is a line of `ebb meta list` for a
/// cluster with several shards.
#[derive(Debug)]
struct MetaServerSummary {
    id: u64,
    address: String,
    /// The metadata shards of which this server is the Raft leader.
    led_shards: Vec<u8>,
    /// The metadata shards in which this server is a Raft voter.
    voting_shards: Vec<u8>,
    /// Milliseconds since a Raft leader last heard from this server: the maximum over the server's
    /// metadata shards. `None`: the leader of one of these shards has never heard from the server.
    since_last_contact_ms: Option<u64>,
}

impl fmt::Display for MetaServerSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |shards: &[u8]| match shards {
            [] => "none".to_owned(),
            _ => shards.iter().map(u8::to_string).collect::<Vec<_>>().join(", "),
        };
        let (voting_shards, led_shards) = (list(&self.voting_shards), list(&self.led_shards));
        write!(
            f,
            "voter {:<3} {}, votes in shards {voting_shards}; leads {led_shards}",
            self.id, self.address
        )?;
        match self.since_last_contact_ms {
            Some(ms) if ms < 1_000 => Ok(()),
            Some(ms) => write!(f, "; NO CONTACT for {}", output::format_duration_ms(ms)),
            None => write!(f, "; NO CONTACT"),
        }
    }
}

/// Groups the voters of all metadata shards by server. The map's key is the server's id.
fn group_voters_by_server(shard_voters: &[ShardVoter]) -> BTreeMap<u64, MetaServerSummary> {
    let mut servers: BTreeMap<u64, MetaServerSummary> = BTreeMap::new();
    for ShardVoter { shard, voter } in shard_voters {
        let (id, address) = (voter.id, voter.address.clone());
        let new = || MetaServerSummary {
            id,
            address,
            led_shards: vec![],
            voting_shards: vec![],
            since_last_contact_ms: Some(0),
        };
        let server = servers.entry(id).or_insert_with(new);
        server.since_last_contact_ms =
            server.since_last_contact_ms.zip(voter.heard_ms).map(|(a, b)| a.max(b));
        if voter.role == VoterRole::Leader {
            server.led_shards.push(*shard);
        }
        if voter.role != VoterRole::Learner {
            server.voting_shards.push(*shard);
        }
    }
    servers
}

/// Formats a Raft voter as a line of `ebb meta list`: id, role, address and replication lag.
pub(crate) fn describe_voter(v: &VoterStatus) -> String {
    let role = match v.role {
        VoterRole::Leader => "leader",
        VoterRole::Follower => "follower",
        VoterRole::Learner => "learner",
    };
    let state = match (v.role, v.lag, v.heard_ms) {
        (VoterRole::Leader, ..) => String::new(),
        (_, Some(0), Some(ms)) if ms < 1_000 => ", up to date".into(),
        (_, Some(lag), Some(ms)) if ms < 1_000 => format!(", {lag} entries behind"),
        (_, _, Some(ms)) => format!(", NO CONTACT for {}", output::format_duration_ms(ms)),
        (_, _, None) => ", NO CONTACT".into(),
    };
    format!("voter {:<3} {role:<8} {}{state}", v.id, v.address)
}

async fn print_voters(cli: &GlobalOptions) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let shard_voters = fetch_voters_of_all_shards(&meta).await?;
    if cli.json {
        return output::print_json(&shard_voters);
    }
    if shard_voters.iter().any(|s| s.shard > 0) {
        return group_voters_by_server(&shard_voters)
            .values()
            .try_for_each(|s| output::print_line(&s.to_string()));
    }
    shard_voters.iter().try_for_each(|s| output::print_line(&describe_voter(&s.voter)))
}

async fn add_voter(meta: &MetaClient, id: u64, address: &str) -> Result<(), CliError> {
    let add = AdminCall::AddVoter { id, address: address.to_owned() };
    send_admin_call_to_shard(meta, 0, add, VOTER_CATCH_UP_TIMEOUT).await.map(drop)
}

/// Adds a server that the operator has started. Says at once why the leader waits, and gives up
/// unless the server has joined as a learner after [`SERVER_JOIN_TIMEOUT`].
async fn add_voter_elsewhere(cli: &GlobalOptions, id: u64, address: &str) -> Result<(), CliError> {
    let (meta, begun) = (find::admin_meta_client(cli)?, Instant::now());
    let add = Request::Admin(AdminCall::AddVoter { id, address: address.to_owned() });
    let (leader, mut last_reason) = (meta.client_for_shard(0), String::new());
    loop {
        let why = match leader.call(&add, VOTER_CATCH_UP_TIMEOUT).await?.into_admin()? {
            Ok(_) => return Ok(()),
            Err(FsError::Again { why, .. }) => why,
            Err(FsError::Invalid(why)) => return Err(CliError::new(why)),
            Err(e) => return Err(e.into()),
        };
        if begun.elapsed() > VOTER_CATCH_UP_TIMEOUT {
            return Err(CliError::new(format!("{why}. Run the command again to continue")));
        }
        if begun.elapsed() > SERVER_JOIN_TIMEOUT
            && may_stop_after_failed_add(id, &fetch_voters_of_all_shards(&meta).await)
        {
            return Err(CliError::new(format!(
                "nothing was changed: {why}. Start `ebb serve meta` with `join = true` at \
                 {address}, and check that the other metadata servers can reach it"
            )));
        }
        if why != last_reason {
            output::print_note(&format!("ebb: waiting for voter {id}: {why}"));
            last_reason = why;
        }
        tokio::time::sleep(VOTER_POLL_INTERVAL).await;
    }
}

/// Reads the voters file, which lists a local cluster's metadata servers. If the file is missing,
/// the cluster has a single metadata server.
fn load_voters_file(cluster_dir: &ClusterDir) -> Result<LocalVoters, CliError> {
    if let Some(voters) = LocalVoters::load(cluster_dir)? {
        return Ok(voters);
    }
    match cluster_dir.load_config()?.meta_port {
        0 => Err(CliError::no_cluster(
            "the metadata server has not started yet: start it with `ebb up`",
        )),
        port => Ok(LocalVoters::bootstrap(&[port])),
    }
}

/// Has the local controller start a new metadata server, and adds that server as a Raft voter.
/// Returns the server's id.
async fn start_meta_server_as_voter(cli: &GlobalOptions) -> Result<u64, CliError> {
    if cli.cluster.is_some() {
        return Err(CliError::usage(
            "only the cluster in --dir can start a server here: run `ebb serve meta` with `join = true` on \
             the server's machine, then `ebb meta add --id N --address HOST:PORT`",
        ));
    }
    let cluster_dir = find::local_cluster_dir(cli)?;
    let meta = find::admin_meta_client(cli)?;
    let highest_id =
        fetch_voters_of_all_shards(&meta).await?.iter().map(|s| s.voter.id).max().unwrap_or(0);
    let config = cluster_dir.load_config()?;
    let port = find_free_ports(&config.host, 1)?[0];
    let mut all = load_voters_file(&cluster_dir)?;
    all.mark_bootstrapped();
    let new = all.add_joining_voter(port, highest_id);
    all.save(&cluster_dir)?;
    let spinner = output::spinner("starting a metadata server", cli.json);
    let added = async {
        wait_until_meta_server_ready(&cluster_dir, new.id).await?;
        spinner.set_message("the new server catches up");
        add_voter(&meta, new.id, &config.address_with_port(port)).await
    };
    let added = added.await;
    spinner.finish_and_clear();
    if let Err(e) = added {
        if may_stop_after_failed_add(new.id, &fetch_voters_of_all_shards(&meta).await) {
            remove_from_voters_file(&cluster_dir, new.id)?;
        }
        return Err(e);
    }
    Ok(new.id)
}

/// Whether the server `id` may be stopped after the call that adds it has failed.
///
/// The server may have become a Raft voter in spite of the error, and the group may need it for a
/// majority. So it is stopped only if the leaders say that it is no voter. Otherwise the operator
/// can remove it with `ebb meta remove`.
fn may_stop_after_failed_add(id: u64, voters: &Result<Vec<ShardVoter>, CliError>) -> bool {
    voters.as_ref().is_ok_and(|all| all.iter().all(|s| s.voter.id != id))
}

async fn wait_until_meta_server_ready(cluster_dir: &ClusterDir, id: u64) -> Result<(), CliError> {
    let name = process_name(id);
    let end = Instant::now() + SERVER_START_TIMEOUT;
    while !cluster_dir.path_in_run_dir(&format!("{name}.ready")).exists() {
        if let Ok(message) =
            std::fs::read_to_string(cluster_dir.path_in_run_dir(&format!("{name}.failed")))
        {
            let message = message.split_once('\n').map_or(message.as_str(), |w| w.1).to_owned();
            return Err(CliError::from_lines(&format!("{name} does not start: {message}"), 1));
        }
        if Instant::now() > end {
            return Err(CliError::new(format!(
                "{name} does not start (log: {}); is the controller running?",
                cluster_dir.log_path(&name).display()
            )));
        }
        tokio::time::sleep(VOTER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Removes a metadata server from the local cluster's voters file, so that the controller stops the
/// server's process.
fn remove_from_voters_file(cluster_dir: &ClusterDir, id: u64) -> Result<(), CliError> {
    let Some(mut all) = LocalVoters::load(cluster_dir)? else { return Ok(()) };
    all.voters.retain(|v| v.id != id);
    Ok(all.save(cluster_dir)?)
}

async fn remove_voter(cli: &GlobalOptions, id: u64) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    send_admin_call_to_shard(&meta, 0, AdminCall::RemoveVoter { id }, META_LEADER_CALL_TIMEOUT)
        .await?;
    if cli.cluster.is_none() {
        let cluster_dir = find::local_cluster_dir(cli)?;
        let mut all = load_voters_file(&cluster_dir)?;
        all.mark_bootstrapped();
        all.save(&cluster_dir)?;
        remove_from_voters_file(&cluster_dir, id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_add_stops_no_server_that_may_be_a_voter() {
        let voter = VoterStatus {
            program: None,
            id: 2,
            address: "meta-2:7400".into(),
            role: VoterRole::Follower,
            lag: None,
            lag_bytes: 0,
            heard_ms: None,
            zone: String::new(),
        };
        let listed = Ok(vec![ShardVoter { shard: 1, voter }]);
        assert!(may_stop_after_failed_add(3, &listed));
        assert!(!may_stop_after_failed_add(2, &listed));
        assert!(!may_stop_after_failed_add(2, &Err(CliError::new("no leader replies"))));
    }
}
