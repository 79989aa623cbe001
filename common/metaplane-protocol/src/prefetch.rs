//! The setting of the prefetcher, and what the cluster's status says about it (R297).

/// The default of the setting `prefetch_factor`.
pub const PREFETCH_FACTOR_DEFAULT: u8 = 8;

/// Whether a configuration file can leave the setting out, so that the last release can read it.
pub fn is_default_prefetch_factor(factor: &u8) -> bool {
    *factor == PREFETCH_FACTOR_DEFAULT
}

/// The names of the totals among the counters of the status, in the order of the fields.
const COUNTER_NAMES: [&str; 4] =
    ["prefetched_files", "prefetched_bytes", "prefetch_used_bytes", "prefetch_wasted_bytes"];

/// What the present metadata leaders have had the data nodes fetch before any client asked for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PrefetchTotals {
    /// The number of prefetched files.
    pub files: u64,
    /// The bytes that were fetched of them.
    pub bytes: u64,
    /// Those of `bytes` that a client has read since.
    pub used_bytes: u64,
    /// Those of `bytes` that were still unread after five to ten minutes without a read nearby.
    pub wasted_bytes: u64,
}

impl PrefetchTotals {
    /// Returns the totals as counters of the status.
    pub fn to_counters(self) -> impl Iterator<Item = (String, u64)> {
        let values = [self.files, self.bytes, self.used_bytes, self.wasted_bytes];
        COUNTER_NAMES.map(String::from).into_iter().zip(values)
    }

    /// Returns the growth since `earlier`. A new leader counts from 0, which gives too little.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            files: self.files.saturating_sub(earlier.files),
            bytes: self.bytes.saturating_sub(earlier.bytes),
            used_bytes: self.used_bytes.saturating_sub(earlier.used_bytes),
            wasted_bytes: self.wasted_bytes.saturating_sub(earlier.wasted_bytes),
        }
    }

    /// Takes the totals from the counters of the status. A missing counter is 0.
    pub fn from_counters(counters: &[(String, u64)]) -> Self {
        let value_of = |name| counters.iter().find(|(other, _)| other == name).map_or(0, |c| c.1);
        let [files, bytes, used_bytes, wasted_bytes] = COUNTER_NAMES.map(value_of);
        Self { files, bytes, used_bytes, wasted_bytes }
    }
}
