//! Guesses that the first read of one shard of a model, such as `model-00001-of-00004.safetensors`,
//! will be followed by reads of the others, and fetches those whole (R297).
//!
//! No read has earned these bytes. So they must fit into the scope's room, and a scope gets only
//! one guess in ten minutes that no read confirms.

use super::credit::{PERIOD_MS, Use, scope_of};
use super::fetches::{Fetched, Window};
use super::{Kind, Prefetcher};
use ebb_dataplane_protocol::hash::HashMap;
use ebb_dataplane_protocol::{ByteRange, InodeId, STRIPE_BYTES};
use ebb_namespace::NextEntry;
use futures::StreamExt;
use std::sync::Arc;

/// Data sets have such names, too, but a program often reads only one of their shards.
const MODEL_EXTENSIONS: [&str; 5] = [".safetensors", ".gguf", ".bin", ".pt", ".pth"];
/// Maximum number of shards of a model.
const SHARDS_MAX: u32 = 1_024;
/// Maximum number of guesses that are remembered. A full table makes no further guess.
const GUESSES_MAX: usize = 256;
const GUESS_TTL_MS: u64 = 2 * PERIOD_MS;
/// Maximum number of stripes of one guess that are in flight, or wait for their cores.
const STRIPES_IN_FLIGHT_MAX: usize = 256;

/// Returns the names of a model's other shards, beginning with the one after `name`.
fn other_shard_names(name: &[u8]) -> Option<Vec<String>> {
    let name = std::str::from_utf8(name).ok()?;
    let extension = MODEL_EXTENSIONS.into_iter().find(|extension| name.ends_with(extension))?;
    let (start, count_text) = name.strip_suffix(extension)?.rsplit_once("-of-")?;
    let (stem, number_text) = start.rsplit_once('-')?;
    let (number, count) = (number_text.parse::<u32>().ok()?, count_text.parse::<u32>().ok()?);
    ((1..=count).contains(&number) && count <= SHARDS_MAX).then_some(())?;
    let width = number_text.len();
    let name_of = |other| format!("{stem}-{other:0width$}-of-{count_text}{extension}");
    Some((number + 1..=count).chain(1..number).map(name_of).collect())
}

struct Guess {
    scope: InodeId,
    made_at_ms: u64,
    is_fetching: bool,
    /// For each guessed shard: whether it was read, and its fetched bytes.
    shards: HashMap<InodeId, (bool, u64)>,
}

/// The guesses of the last ten minutes, by the shard whose read has caused them.
#[derive(Default)]
pub(super) struct Guesses {
    by_first_shard: HashMap<InodeId, Guess>,
    wasted_bytes: u64,
}

impl Guesses {
    /// Forgets the old guesses, and returns the bytes of all their shards that were never read.
    pub(super) fn wasted_bytes(&mut self, now_ms: u64) -> u64 {
        let is_old = |_: &InodeId, guess: &mut Guess| now_ms >= guess.made_at_ms + GUESS_TTL_MS;
        for (_, guess) in self.by_first_shard.extract_if(is_old) {
            let unread = guess.shards.values().filter(|(is_read, _)| !is_read);
            self.wasted_bytes += unread.map(|(_, bytes)| bytes).sum::<u64>();
        }
        self.wasted_bytes
    }

    fn shard_mut(&mut self, inode: InodeId) -> Option<&mut (bool, u64)> {
        self.by_first_shard.values_mut().find_map(|guess| guess.shards.get_mut(&inode))
    }

    /// Records a guess, unless `first` has had one, or its scope has one that no read confirms.
    fn try_begin(&mut self, first: InodeId, scope: InodeId, now_ms: u64) -> bool {
        self.wasted_bytes(now_ms);
        let is_in_the_way = |guess: &Guess| {
            let shards = || guess.shards.values();
            let has_cost = guess.is_fetching || shards().any(|(_, bytes)| *bytes > 0);
            guess.scope == scope && has_cost && !shards().any(|(is_read, _)| *is_read)
        };
        let all = &mut self.by_first_shard;
        let is_free = all.len() < GUESSES_MAX
            && !all.contains_key(&first)
            && !all.values().any(is_in_the_way);
        if is_free {
            all.insert(
                first,
                Guess { scope, made_at_ms: now_ms, is_fetching: true, shards: HashMap::default() },
            );
        }
        is_free
    }
}

impl Prefetcher {
    /// Makes or confirms a guess. Returns whether the read is of a guessed shard: no directory has
    /// paid for that.
    pub(super) fn record_read_of_model(self: &Arc<Self>, used: Use<'_>) -> bool {
        let Some((dir, name)) = used.places.first() else { return false };
        let Some(names) = other_shard_names(name) else { return false };
        let (mut guesses, scope) = (self.model_guesses.lock(), scope_of(used.places));
        if let Some((is_read, bytes)) = guesses.shard_mut(used.inode) {
            if !std::mem::replace(is_read, true) {
                self.totals.lock().used_bytes += *bytes;
            }
            return true;
        }
        if !names.is_empty() && guesses.try_begin(used.inode, scope, self.now_ms()) {
            tokio::spawn(Box::pin(Arc::clone(self).fetch_shards(used.inode, *dir, scope, names)));
        }
        false
    }

    async fn fetch_shards(
        self: Arc<Self>,
        first: InodeId,
        dir: InodeId,
        scope: InodeId,
        names: Vec<String>,
    ) {
        if !self.bucket_manager.is_near_inode_limit() {
            // Without the listing, only the shards that a client has looked up are found.
            let _ = self.bucket_manager.list_first_page(dir).await;
        }
        let room_bytes = self.room_bytes();
        let mut left_bytes = self.credit(Kind::Bytes).share_of_room(scope, room_bytes);
        let shards = names.iter().filter_map(|name| {
            match self.context.read_state(|r| r.next_entry_for_prefetch(dir, name.as_bytes())) {
                Ok(NextEntry::Entry(e)) if e.name == name.as_bytes() && !e.is_beyond_border => {
                    Some((e.inode, e.clean_object_bytes))
                }
                _ => None,
            }
        });
        let shards = Vec::from_iter(shards.map_while(|(inode, size)| {
            left_bytes = left_bytes.checked_sub(size)?;
            Some((inode, size))
        }));
        self.model_guesses.lock().by_first_shard.entry(first).and_modify(|guess| {
            guess.shards.extend(shards.iter().map(|(inode, _)| (*inode, (false, 0))));
        });
        let stripes = shards.into_iter().flat_map(stripes_of_file);
        let fetches = futures::stream::iter(stripes).map(|stripe| self.fetch_stripe(stripe));
        let mut results = fetches.buffer_unordered(STRIPES_IN_FLIGHT_MAX);
        while let Some(Fetched::Bytes(_)) = results.next().await {}
        self.model_guesses
            .lock()
            .by_first_shard
            .entry(first)
            .and_modify(|guess| guess.is_fetching = false);
    }

    async fn fetch_stripe(self: &Arc<Self>, (inode, range): (InodeId, ByteRange)) -> Fetched {
        let Some(admitted) = self.wait_for_window(Window::Prefetches, inode, range).await else {
            return Fetched::Failed;
        };
        let running = (range.start == 0).then(|| self.running.try_begin(inode, Kind::Bytes));
        let fetched = self.send_fetch(admitted, running.flatten()).await;
        if let Fetched::Bytes(bytes) = fetched
            && let Some((is_read, all)) = self.model_guesses.lock().shard_mut(inode)
        {
            *all += bytes;
            self.totals.lock().used_bytes += if *is_read { bytes } else { 0 };
        }
        fetched
    }
}

fn stripes_of_file((inode, size): (InodeId, u64)) -> impl Iterator<Item = (InodeId, ByteRange)> {
    let starts = (0..size).step_by(STRIPE_BYTES as usize);
    starts.map(move |start| (inode, ByteRange { start, end: size.min(start + STRIPE_BYTES) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_models_shard_foretells_others() {
        let others = |name: &str| other_shard_names(name.as_bytes()).map(|names| names.join(" "));
        let of_second = "m-7b-00003-of-00003.gguf m-7b-00001-of-00003.gguf";
        assert_eq!(others("m-7b-00002-of-00003.gguf").as_deref(), Some(of_second));
        assert_eq!(others("a-1-of-2.safetensors").as_deref(), Some("a-2-of-2.safetensors"));
        for name in ["train-00001-of-00004.parquet", "m-5-of-4.bin", "m-1-of-99999.bin", "-of-.pt"]
        {
            assert_eq!(others(name), None, "{name}");
        }
    }

    #[test]
    fn a_scope_has_one_unconfirmed_guess_in_ten_minutes() {
        let (mut guesses, [scope, other_scope]) = (Guesses::default(), [1, 2].map(InodeId));
        let mut guess = |first: u64, scope, now_ms, is_read| {
            let is_made = guesses.try_begin(InodeId(first), scope, now_ms);
            let made = guesses.by_first_shard.get_mut(&InodeId(first));
            made.map(|made| made.shards.insert(InodeId(first + 1), (is_read, 100)));
            is_made
        };
        assert!(guess(10, scope, 0, true) && guess(20, scope, 0, false));
        assert!(!guess(30, scope, GUESS_TTL_MS - 1, false) && guess(40, other_scope, 1, true));
        assert!(guess(30, scope, GUESS_TTL_MS, false));
        assert_eq!(guesses.wasted_bytes(GUESS_TTL_MS), 100);
    }
}
