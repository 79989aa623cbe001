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

thread_local! {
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

/// Sends this thread's `tracing` events to the trace, until the guard is dropped.
pub(super) fn begin(prints: bool) -> DefaultGuard {
    let filter = std::env::var("EBB_LOG").unwrap_or_else(|_| LOG_FILTER_DEFAULT.to_owned());
    let filter = filter.parse().expect("EBB_LOG is a list like `ebb_client=debug,ebb=info`");
    tracing::subscriber::set_default(TraceWriter { filter, prints })
}

/// Returns the hash, the last lines and the counts.
pub(super) fn end() -> (u64, Vec<String>, BTreeMap<&'static str, u64>) {
    (HASH.get(), LAST_LINES.take().into(), COUNTS.take())
}

/// Writes each event as a line. It uses neither clock nor hasher, so a filter can't change a run.
struct TraceWriter {
    filter: Targets,
    prints: bool,
}

impl Subscriber for TraceWriter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && self.filter.would_enable(metadata.target(), metadata.level())
    }

    fn event(&self, event: &Event<'_>) {
        let (seconds, level) = (now().as_secs_f64(), event.metadata().level());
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

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
