//! A client's process: starts it again when it was killed, renews its token, and runs the rounds of
//! its activities side by side.

use super::client::{Client, TOKEN_FILE};
use super::plan::{Activity, ClientPlan};
use super::shared::{Phase, Shared};
use super::{
    checkpoints, conflicts, files, names, outside, reads, sharing, temporary, trees, uploads,
};
use crate::os::{self, Machine, Process, rng};
use ebb_dataplane_protocol::token::{Caveat, Token};
use futures::future::join_all;
use rand::RngExt;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

const TOKEN_LIFE: Duration = Duration::from_secs(15);
const TOKEN_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The rounds of a surge in one run. A client that is killed has its round again.
const SURGE_ROUNDS_MAX: u32 = 3;

/// Keeps a client running on `machine` until the workload has ended. The operator's process runs
/// this.
pub(super) async fn supervise(shared: Rc<Shared>, plan: ClientPlan, machine: Machine) {
    for life in 1.. {
        let name =
            if life == 1 { machine.name().into() } else { format!("{}.{life}", machine.name()) };
        let main = run(Rc::clone(&shared), plan.clone(), Process::current());
        let process = machine.start_process(&name);
        if process.spawn(main).await.is_some() {
            return process.kill();
        }
        let _open = shared.open_calls.begin("start a client");
        os::sleep(Duration::from_millis(rng().random_range(1..3_000))).await;
    }
}

/// Writes a short-lived token to the machine's token file.
pub(super) fn renew_token(machine: Machine, token: &Token) {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970");
    let short = token.clone().with_caveat(Caveat::Until((now + TOKEN_LIFE).as_secs()));
    machine.write_text_file(Path::new(TOKEN_FILE), short.expect("a short token").to_text());
}

pub(super) async fn keep_renewing_token(shared: Rc<Shared>, machine: Machine, token: Token) {
    loop {
        os::sleep(TOKEN_RENEWAL_INTERVAL).await;
        if shared.plan.has_late_tokens && shared.may_add_faults() && rng().random_ratio(1, 6) {
            let _open = shared.open_calls.begin("renew a token");
            let delay = TOKEN_LIFE + Duration::from_secs(os::pick(&[0, 5, 35]));
            tracing::info!("FAULT the token of {} is renewed {delay:?} late", machine.name());
            os::count("faults", 1);
            os::sleep(delay).await;
        }
        renew_token(machine, &token);
    }
}

async fn run(shared: Rc<Shared>, plan: ClientPlan, operator: Process) {
    let connecting = shared.open_calls.begin("connect");
    let client = loop {
        match Client::connect(&shared, &plan, operator).await {
            Ok(client) => break client,
            Err(error) if shared.cluster.has_only_mild_faults() => {
                return os::fail(format!("under mild faults, a client can't connect: {error}"));
            }
            Err(error) => tracing::info!("can't connect: {error}"),
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    };
    drop(connecting);
    // Each activity is a task, so that a call in one never waits for the poll of another.
    let tasks = plan
        .activities
        .iter()
        .map(|activity| tokio::task::spawn_local(repeat(Rc::clone(&client), *activity)));
    join_all(Vec::from_iter(tasks)).await;
    let _ = shared.phase.subscribe().wait_for(|phase| *phase == Phase::Ended).await;
    // A hoarded file or a failed write may make this fail. The session ends all the same.
    let _ = client.call("end the session", client.fs.close()).await;
}

async fn repeat(client: Rc<Client>, activity: Activity) {
    let (client, mut hoard, mut series) = (&client, Vec::new(), None);
    let (shared, is_surge) = (&client.shared, matches!(activity, Activity::Surge(_)));
    if is_surge && shared.surge_round_count.get() >= SURGE_ROUNDS_MAX {
        return;
    }
    while shared.wait_for_round(activity.pause()).await {
        shared.surge_round_count.update(|count| count + u32::from(is_surge));
        let round = async {
            match activity {
                Activity::Names => Box::pin(names::round(client)).await,
                Activity::Files => Box::pin(files::round(client)).await,
                Activity::Reads => Box::pin(reads::round(client)).await,
                Activity::Trees => Box::pin(trees::round(client)).await,
                Activity::Cold => Box::pin(outside::cold_round(client)).await,
                Activity::Locks => Box::pin(sharing::lock_round(client)).await,
                Activity::Appends => Box::pin(sharing::append_round(client)).await,
                Activity::Jobs => Box::pin(temporary::job_round(client)).await,
                Activity::Uploads => Box::pin(uploads::round(client)).await,
                Activity::Replaces => Box::pin(uploads::replace_round(client)).await,
                Activity::Conflicts => Box::pin(conflicts::round(client)).await,
                Activity::Checkpoints => Box::pin(checkpoints::round(client, &mut series)).await,
                Activity::Hoard => Box::pin(temporary::hoard_round(client, &mut hoard)).await,
                Activity::Surge(surge) => Box::pin(surge.round(client)).await,
            }
        };
        client.run_round(&format!("a round of {activity:?}"), round).await;
        if is_surge {
            return;
        }
    }
}
