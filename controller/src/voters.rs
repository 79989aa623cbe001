//! The list of metadata servers that the controller runs on this machine, stored in `voters.json`.
//! The list only says which processes run, and on which ports; the Raft group itself decides which
//! servers vote.
//!
//! `ebb up` writes `voters.json`, `ebb meta` changes it, and the controller reads it in each
//! iteration of its loop. Without that file there is one voter, number 1.

use crate::error::ControllerError as Error;
use crate::layout::{ClusterDir, read_json_if_exists, write_atomically};
use serde::{Deserialize, Serialize};

/// The settings of one metadata server process (a Raft voter) on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalVoter {
    /// The voter's id in the Raft group.
    pub id: u64,
    /// The voter's port. It is chosen before the start, because the other voters must know it.
    pub port: u16,
    /// The voter joins an existing Raft group. Without this flag it bootstraps a new one.
    #[serde(default)]
    pub join: bool,
}

/// The metadata servers (Raft voters) that run on this host, as stored in `voters.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalVoters {
    /// The next voter's number. No number is reused, because a voter that lost its directory has
    /// also forgotten its votes.
    pub next: u64,
    /// The voters, in the order of their numbers.
    pub voters: Vec<LocalVoter>,
}

/// The name of a voter's process and of its directory.
pub fn process_name(id: u64) -> String {
    if id == 1 { "meta".to_owned() } else { format!("meta-{id}") }
}

impl LocalVoters {
    /// Creates the list of initial voters of a new Raft group, one for each port.
    pub fn bootstrap(ports: &[u16]) -> Self {
        let voters: Vec<LocalVoter> = (1..)
            .zip(ports)
            .map(|(id, port)| LocalVoter { id, port: *port, join: false })
            .collect();
        Self { next: voters.len() as u64 + 1, voters }
    }

    /// Reads `voters.json`. Returns `None` if the file doesn't exist.
    pub fn load(layout: &ClusterDir) -> Result<Option<Self>, Error> {
        read_json_if_exists(layout.voters_file_path())
    }

    /// Writes `voters.json` atomically.
    pub fn save(&self, layout: &ClusterDir) -> Result<(), Error> {
        let json = serde_json::to_vec_pretty(self).unwrap_or_default();
        write_atomically(&layout.voters_file_path(), &json)
    }

    /// Adds a voter with a new id, and returns the voter. `highest_known_id` is the highest voter
    /// id that the Raft group knows.
    pub fn add_joining_voter(&mut self, port: u16, highest_known_id: u64) -> LocalVoter {
        let id = self.next.max(highest_known_id + 1);
        self.next = id + 1;
        let voter = LocalVoter { id, port, join: true };
        self.voters.push(voter.clone());
        voter
    }

    /// Records that the Raft groups exist: a server that starts from now on joins them, and doesn't
    /// bootstrap new ones.
    pub fn mark_bootstrapped(&mut self) {
        // A single voter has no Raft group to join: it restarts from its own directory.
        if self.voters.len() > 1 {
            self.voters.iter_mut().for_each(|v| v.join = true);
        }
    }

    /// Records that the voters' directories are empty again, so that the next start bootstraps a
    /// new Raft group.
    pub fn reset_for_new_raft_group(&mut self) {
        for voter in &mut self.voters {
            voter.join = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_never_used_twice() {
        let dir = tempfile::tempdir().expect("tempdir");
        let layout = ClusterDir::new(dir.path());
        assert_eq!(LocalVoters::load(&layout).expect("no file"), None);
        let mut voters = LocalVoters::bootstrap(&[7001, 7002, 7003]);
        let fourth = voters.add_joining_voter(7004, 3);
        assert_eq!((fourth.id, fourth.join), (4, true));
        voters.voters.retain(|v| v.id != 4);
        voters.save(&layout).expect("saved");
        let mut voters = LocalVoters::load(&layout).expect("read").expect("there");
        assert_eq!(voters.add_joining_voter(7004, 3).id, 5);
        assert_eq!(voters.add_joining_voter(7005, 9).id, 10, "others may have added some");
    }
}
