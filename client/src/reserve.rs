//! Files without a name that the metadata plane made for this client in advance (PROTOCOL R50).
//! [`crate::unnamed`] takes them for new files.

use ebb_metaplane_protocol::op::Opened;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// With fewer files in reserve, the client asks for more.
const RESERVE_LOW: usize = 24;
/// Unused files are released after this time. Each one counts as dirty, so its group waits for a
/// lost node (R24), and a job's file is given up with that node (R91).
const RESERVE_AGE_MAX: Duration = Duration::from_secs(2);

/// The files, oldest first, each with the time when it came.
#[derive(Default)]
pub(crate) struct Reserve {
    files: VecDeque<(Opened, Instant)>,
    /// A request for more files is in flight.
    is_filling: bool,
}

impl Reserve {
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(crate) fn take(&mut self) -> Option<Opened> {
        self.files.pop_front().map(|(file, _)| file)
    }

    /// Whether the caller must ask for more files, and then call [`Self::end_fill`].
    pub(crate) fn begin_fill(&mut self) -> bool {
        self.files.len() < RESERVE_LOW && !std::mem::replace(&mut self.is_filling, true)
    }

    pub(crate) fn end_fill(&mut self, files: Vec<Opened>) {
        let now = Instant::now();
        self.files.extend(files.into_iter().map(|file| (file, now)));
        self.is_filling = false;
    }

    /// Takes the files that the caller must release.
    pub(crate) fn expired(&mut self) -> impl Iterator<Item = Opened> {
        let old = self.files.partition_point(|(_, came)| came.elapsed() >= RESERVE_AGE_MAX);
        self.files.drain(..old).map(|(file, _)| file)
    }
}
