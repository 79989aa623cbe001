//! The ledger: which file each path has had, and the check of a read against that.
//!
//! Only one writer changes a path, one call after the other. After a change with an unknown result
//! the writer leaves that path alone. So the changes of a path have a known order. Paths have no
//! first slash, and so are also the keys in the bucket.

use super::content::Content;
use super::file::{FileModel, Seen};
use super::receipt::{Promise, Receipt, Window};
use crate::os::{self, Process};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::rc::Rc;

const RECENT_PATHS_MAX: usize = 6;

/// A change that gives a path a file, or takes the file away.
type Binding = (Option<Rc<FileModel>>, Rc<Receipt>);

/// What a path's writer knows about the path.
#[derive(Clone, Debug)]
pub enum PathState {
    Absent,
    Present(Rc<FileModel>),
    Unknown,
}

/// A rule for several paths that holds although a call's result is unknown.
#[derive(Clone, Debug)]
pub enum Rule {
    /// One of the two paths exists: a rename loses no file.
    Either(String, String),
    /// If one of the paths exists, so do those before it: a queue is applied in order.
    Prefix(Vec<String>),
}

#[derive(Debug, Default)]
pub struct Ledger {
    paths: RefCell<BTreeMap<String, Vec<Binding>>>,
    /// The rules for calls that have not succeeded, by their names.
    rules: RefCell<BTreeMap<String, Rule>>,
    last_content: Cell<u32>,
}

impl Ledger {
    pub fn new_content(&self) -> Content {
        self.last_content.set(self.last_content.get() + 1);
        Content::new(self.last_content.get())
    }

    /// Records that a call is about to give `path` a file, or to remove it.
    pub fn record(&self, path: &str, file: Option<&Rc<FileModel>>, receipt: &Rc<Receipt>) {
        let binding = (file.cloned(), Rc::clone(receipt));
        self.paths.borrow_mut().entry(path.to_owned()).or_default().push(binding);
    }

    /// Sets the rule that is checked at the end, under the name `id`. `None` withdraws it.
    pub fn set_rule(&self, id: &str, rule: Option<Rule>) {
        match rule {
            Some(rule) => self.rules.borrow_mut().insert(id.to_owned(), rule),
            None => self.rules.borrow_mut().remove(id),
        };
    }

    /// Returns all paths that begin with `prefix` and have had a file.
    pub fn paths(&self, prefix: &str) -> Vec<String> {
        self.paths.borrow().keys().filter(|path| path.starts_with(prefix)).cloned().collect()
    }

    /// Returns those of [`Self::paths`] whose names or bytes were changed last.
    pub fn recent_paths(&self, prefix: &str) -> Vec<String> {
        let changed_at = |bindings: &[Binding]| {
            let (file, receipt) = bindings.last()?;
            file.as_ref().and_then(|file| file.changed_at()).max(Some(receipt.began))
        };
        let all = self.paths.borrow();
        let mut paths = Vec::from_iter(all.iter().filter(|(path, _)| path.starts_with(prefix)));
        paths.sort_by_cached_key(|(_, bindings)| changed_at(bindings));
        paths.into_iter().rev().take(RECENT_PATHS_MAX).map(|(path, _)| path.clone()).collect()
    }

    fn bindings(&self, path: &str) -> Vec<Binding> {
        let all = self.paths.borrow().get(path).cloned().unwrap_or_default();
        all.into_iter().filter(|(_, receipt)| !receipt.has_no_effect()).collect()
    }

    /// Whether `path` has ever had a file.
    pub fn has_had_file(&self, path: &str) -> bool {
        self.bindings(path).iter().any(|(file, _)| file.is_some())
    }

    /// Returns what the running process may assume about a path that it writes.
    pub fn state(&self, path: &str) -> PathState {
        let Some((file, receipt)) = self.bindings(path).pop() else { return PathState::Absent };
        let is_known = match (receipt.promise(), &file) {
            (Promise::Queued(_, queued), None) => queued.were_applied_in_time(),
            (Promise::Queued(_, queued), Some(_)) => {
                queued.durable_at.get().is_some() || receipt.process == Process::current()
            }
            (promise, _) => !matches!(promise, Promise::Nothing),
        };
        match file {
            _ if !is_known => PathState::Unknown,
            Some(file) => PathState::Present(file),
            None => PathState::Absent,
        }
    }

    /// Returns the receipt of the path's removal, if that is still in its client's queue, and the
    /// file's creation is durable.
    pub fn queued_removal(&self, path: &str) -> Option<Rc<Receipt>> {
        let is_durable = |receipt: &Receipt| match receipt.promise() {
            Promise::Queued(_, queued) => Some(queued.durable_at.get().is_some()),
            Promise::Durable(_) => Some(true),
            _ => None,
        };
        match &self.bindings(path)[..] {
            [.., (Some(_), made), (None, removed)]
                if is_durable(made) == Some(true) && is_durable(removed) == Some(false) =>
            {
                Some(Rc::clone(removed))
            }
            _ => None,
        }
    }

    /// Returns the files that a read may find at `path`, oldest first. `None`: it may find none.
    pub fn candidates(&self, path: &str, window: Window) -> Vec<Option<Rc<FileModel>>> {
        let mut candidates = vec![None];
        for (file, receipt) in self.bindings(path) {
            if receipt.must_be_seen(window, file.is_none()) {
                candidates.clear();
            }
            candidates.push(file);
        }
        candidates
    }

    /// Checks what was read at `path`. All of `seen` must be of one file. Without any, the path did
    /// not exist.
    pub fn check(&self, path: &str, seen: &[Seen<'_>], window: Window) -> Result<(), String> {
        self.check_open_file(path, seen, window, window)
    }

    /// Like [`Self::check`], for a file that was opened in one window and read in another.
    pub fn check_open_file(
        &self,
        path: &str,
        seen: &[Seen<'_>],
        opened: Window,
        read: Window,
    ) -> Result<(), String> {
        os::count("checked reads", 1);
        let mut why = if seen.is_empty() { "it is missing" } else { "it exists" }.to_owned();
        for candidate in self.candidates(path, opened) {
            match candidate {
                None if seen.is_empty() => return Ok(()),
                Some(file) if !seen.is_empty() => {
                    match seen.iter().try_for_each(|seen| file.check(*seen, read)) {
                        Ok(()) => return Ok(()),
                        Err(wrong) => why = wrong,
                    }
                }
                _ => {}
            }
        }
        let (began, changes) = (read.began.time, self.explain(path));
        Err(format!("{path} is wrong for a read that began at {began:.4?}: {why}.{changes}"))
    }

    /// Checks a listing of all files whose paths are `is_listed`, with their sizes.
    pub fn check_listing(
        &self,
        is_listed: impl Fn(&str) -> bool,
        sizes: &BTreeMap<String, u64>,
        window: Window,
    ) -> Result<(), String> {
        self.paths("").iter().filter(|path| is_listed(path)).chain(sizes.keys()).try_for_each(
            |path| {
                let seen = sizes.get(path).map(|size| Seen::size(*size));
                self.check(path, seen.as_slice(), window)
                    .map_err(|why| format!("in a listing, {why}"))
            },
        )
    }

    /// Checks the [`Rule`]s against the final tree.
    pub fn check_rules(&self, exists: impl Fn(&str) -> bool) -> Result<(), String> {
        self.rules.borrow().values().try_for_each(|rule| match rule {
            Rule::Either(old, new) if !exists(old) && !exists(new) => {
                Err(format!("the rename of {old} to {new} has lost the file.{}", self.explain(old)))
            }
            Rule::Either(..) => Ok(()),
            Rule::Prefix(paths) => {
                let gap = paths.windows(2).find(|pair| !exists(&pair[0]) && exists(&pair[1]));
                gap.map_or(Ok(()), |pair| {
                    let (earlier, later, changes) = (&pair[0], &pair[1], self.explain(&pair[0]));
                    Err(format!("{later} exists, but {earlier} before it is lost.{changes}"))
                })
            }
        })
    }

    fn explain(&self, path: &str) -> String {
        let mut text = format!(" The changes of {path}:");
        for (file, receipt) in self.paths.borrow().get(path).into_iter().flatten() {
            let _ = match file {
                Some(file) => write!(text, "\n    {receipt}: {file}"),
                None => write!(text, "\n    {receipt}: removed"),
            };
        }
        text
    }
}
