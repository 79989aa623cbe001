//! What a run has done: the log lines of all processes in one sequence, counts of events, and a
//! hash by which two runs are compared.

use super::process::current_name;
use super::scheduler::now;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::{Debug, Write};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;

/// How many lines of the trace are kept for the report of a failure.
const LAST_LINES_MAX: usize = 200;
/// The filter of log lines, unless `EBB_LOG` has another.
const LOG_FILTER_DEFAULT: &str = "ebb=info,ebb::audit=off";

/// The target of the state machine's line about an inode's new content. No filter turns it off.
const CONTENT_TARGET: &str = "ebb::content";

thread_local! {
    static ETAGS_BY_INODE_AND_CONTENT: RefCell<BTreeMap<(u64, u64), String>> = RefCell::default();
    static HASH: Cell<u64> = const { Cell::new(0) };
    static LAST_LINES: RefCell<VecDeque<String>> = RefCell::default();
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = RefCell::default();
}

/// Adds `value` and the time to the hash of the run.
pub fn note(value: u64) {
    let mix =
        |hash: u64, word: u64| (hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    HASH.set(mix(mix(HASH.get(), now().as_nanos() as u64), value));
}

/// Adds `amount` to the run's count of `what`, such as "crashes".
pub fn count(what: &'static str, amount: u64) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(what).or_default() += amount);
}

/// Returns the etag of the object that an inode's content id names, by the log lines so far. It is
/// empty for a content without an object.
pub fn etag_of_content(inode: u64, content_id: u64) -> Option<String> {
    ETAGS_BY_INODE_AND_CONTENT.with_borrow(|etags| etags.get(&(inode, content_id)).cloned())
}

/// Sends this thread's `tracing` events to the trace, until the guard is dropped.
pub(super) fn begin(prints: bool) -> DefaultGuard {
    let filter = std::env::var("EBB_LOG").unwrap_or_else(|_| LOG_FILTER_DEFAULT.to_owned());
    let filter = filter.parse().expect("EBB_LOG is a list like `ebb_client=debug,ebb=info`");
    tracing::subscriber::set_default(TraceWriter { filter, prints })
}

/// Returns the hash, the last lines and the counts.
pub(super) fn end() -> (u64, Vec<String>, BTreeMap<&'static str, u64>) {
    ETAGS_BY_INODE_AND_CONTENT.take();
    (HASH.get(), LAST_LINES.take().into(), COUNTS.take())
}

/// Writes each event as a line. It uses neither clock nor hasher, so a filter can't change a run.
struct TraceWriter {
    filter: Targets,
    prints: bool,
}

impl Subscriber for TraceWriter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let (target, level) = (metadata.target(), metadata.level());
        metadata.is_event() && (target == CONTENT_TARGET || self.filter.would_enable(target, level))
    }

    fn event(&self, event: &Event<'_>) {
        let (seconds, level) = (now().as_secs_f64(), event.metadata().level());
        if event.metadata().target() == CONTENT_TARGET {
            super::uncharged(|| NewContent::record(event));
            if !self.filter.would_enable(CONTENT_TARGET, level) {
                return;
            }
        }
        let mut line = Line(format!("{seconds:9.4} {:<10} {level:<5}", current_name()));
        event.record(&mut line);
        if self.prints {
            println!("{}", line.0);
        }
        LAST_LINES.with_borrow_mut(|lines| {
            if lines.len() == LAST_LINES_MAX {
                lines.pop_front();
            }
            lines.push_back(line.0);
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// The fields of a line with [`CONTENT_TARGET`].
#[derive(Default)]
struct NewContent {
    inode: u64,
    content_id: u64,
    etag: String,
}

impl NewContent {
    fn record(event: &Event<'_>) {
        let mut new = Self::default();
        event.record(&mut new);
        ETAGS_BY_INODE_AND_CONTENT.with_borrow_mut(|etags| {
            etags.entry((new.inode, new.content_id)).or_insert(new.etag);
        });
    }
}

impl Visit for NewContent {
    fn record_u64(&mut self, field: &Field, value: u64) {
        *(if field.name() == "inode" { &mut self.inode } else { &mut self.content_id }) = value;
    }
    fn record_str(&mut self, _: &Field, etag: &str) {
        etag.clone_into(&mut self.etag);
    }
    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
