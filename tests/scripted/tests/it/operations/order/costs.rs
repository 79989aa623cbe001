//! What the order costs a tree of small files: requests to S3, log entries, and time.

use super::super::rig::{MINUTE, Rig, run};
use super::{plan, wait_until_stored, write_and_rename};
use ebb_sim::os::now;
use std::time::Duration;
use tokio::time::sleep;

const FILES: usize = 5_000;
const FILES_PER_DIR: usize = 50;
/// The program takes longer than a change waits for its flush, so the two run side by side.
const TIME_PER_FILE: Duration = Duration::from_millis(2);

#[derive(Debug)]
struct Costs {
    /// The requests that change the bucket.
    requests: usize,
    log_entries: u64,
    /// From the program's end until all is in the bucket.
    delay: Duration,
}

async fn measure(rig: &Rig, what: &str, program: impl Future<Output = ()>) -> Costs {
    rig.forget_requests();
    let (began, entries_before) = (now(), rig.counter("log_entries").await);
    program.await;
    let ended = now();
    wait_until_stored(rig, 2 * MINUTE).await;
    let all = rig.all_requests();
    let costs = Costs {
        requests: all.iter().filter(|request| request.operation.is_mutation()).count(),
        log_entries: rig.counter("log_entries").await - entries_before,
        delay: now() - ended,
    };
    println!(
        "{what} of {FILES} files in {:.1?}: {costs:.1?}, of {} in all",
        ended - began,
        all.len()
    );
    costs
}

/// Makes a tree in which each tenth file is tiny, and removes it.
fn make_and_remove_a_tree(what: &'static str, renames: bool, most: [Costs; 2]) {
    run(async move |rig| {
        rig.start(plan()).await;
        let mount = rig.mount().await;
        mount.mkdir("tree").await;
        let make = async {
            for number in 0..FILES {
                let dir = format!("tree/{}", number / FILES_PER_DIR);
                if number % FILES_PER_DIR == 0 {
                    mount.mkdir(&dir).await;
                }
                let size = if number % 10 == 0 { 20 } else { 1_000 };
                let (path, data) = (format!("{dir}/{number}"), vec![1; size]);
                match renames {
                    true => write_and_rename(&mount, &path, data).await,
                    false => mount.write(&path, data).await,
                }
                sleep(TIME_PER_FILE).await;
            }
            mount.sync().await;
        };
        let made = measure(rig, what, make).await;
        assert_eq!(rig.keys("tree/").len(), 1 + FILES / FILES_PER_DIR + FILES);
        let remove = async {
            mount.remove_tree("tree").await;
            mount.sync().await;
        };
        let removed = measure(rig, "rm -r", remove).await;
        assert!(rig.keys("tree/").is_empty());
        for (costs, most) in [made, removed].iter().zip(most) {
            let is_within = costs.requests <= most.requests
                && costs.log_entries <= most.log_entries
                && costs.delay <= most.delay;
            assert!(is_within, "{costs:?}, and at most {most:?} may be");
        }
    });
}

/// Returns the most that the order may make of the costs that were measured without it.
fn with_order(requests: usize, log_entries: u64, delay_ms: u64) -> Costs {
    Costs {
        requests: requests * 105 / 100,
        log_entries: log_entries * 105 / 100,
        delay: Duration::from_millis(delay_ms + 2_000),
    }
}

mod long {
    use super::*;

    /// Deletes share their requests and log entries. Without the order a removal takes 127
    /// requests. Most of its entries are the client's, and runs have had 252 to 273.
    const REMOVAL: Costs =
        Costs { requests: 133, log_entries: 300, delay: Duration::from_millis(7_700) };

    #[test]
    fn the_order_costs_an_untar_little() {
        let most = [with_order(5_103, 333, 5_600), REMOVAL];
        make_and_remove_a_tree("an untar", false, most);
    }

    #[test]
    fn the_order_costs_an_rsync_little() {
        let most = [with_order(5_103, 328, 5_600), REMOVAL];
        make_and_remove_a_tree("an rsync", true, most);
    }
}
