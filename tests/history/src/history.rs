//! A history: the calls of all clients with their answers and times, by tree.
//!
//! A history file has one JSON document per line, each a [`Line`], in any order.

use crate::explain;
use crate::search::{Limit, Timed, Verdict, search};
use crate::tree::Tree;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A name. Clients use only a few, so that they collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name(pub u16);

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl Name {
    /// The name with this text, if it is one of a history's names.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let number = std::str::from_utf8(text).ok()?.strip_prefix('n')?.parse().ok()?;
        (Self(number).to_string().as_bytes() == text).then_some(Self(number))
    }
}

/// Kind of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
}

/// A call. Directories and files are named by their inode numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// Creates a file, or opens the existing one unless `exclusive`. Answer `Opened`.
    Create {
        /// Directory.
        parent: u64,
        /// Name.
        name: Name,
        /// O_EXCL.
        exclusive: bool,
    },
    /// Makes a directory. Answer `Seen`.
    Mkdir {
        /// Directory.
        parent: u64,
        /// Name.
        name: Name,
    },
    /// Gives a file a further name. Answer `Done`.
    Link {
        /// The file.
        inode: u64,
        /// Directory.
        parent: u64,
        /// Name.
        name: Name,
    },
    /// Removes a file. Answer `Done`.
    Unlink {
        /// Directory.
        parent: u64,
        /// Name.
        name: Name,
    },
    /// Removes an empty directory. Answer `Done`.
    Rmdir {
        /// Directory.
        parent: u64,
        /// Name.
        name: Name,
    },
    /// Renames. Answer `Done`.
    Rename {
        /// Old directory.
        parent: u64,
        /// Old name.
        name: Name,
        /// New directory.
        new_parent: u64,
        /// New name.
        new_name: Name,
        /// [`crate::tree::NOREPLACE`], [`crate::tree::EXCHANGE`].
        flags: u32,
    },
    /// Sets a file's size. Answer `Seen`.
    Truncate {
        /// The file.
        inode: u64,
        /// Bytes.
        size: u64,
    },
    /// Opens a file, writes up to `end`, and closes it. Answer `Done`.
    Write {
        /// The file.
        inode: u64,
        /// One past the last byte.
        end: u64,
    },
    /// Looks a name up. Answer `Seen`.
    Lookup {
        /// Directory.
        parent: u64,
        /// Name.
        name: Name,
    },
    /// Reads attributes. Answer `Seen`.
    Stat {
        /// The inode.
        inode: u64,
    },
    /// Lists all names of a directory, in one page. Answer `Names`.
    List {
        /// The directory.
        inode: u64,
    },
}

/// The attributes that are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The inode.
    pub inode: u64,
    /// The inode's kind.
    pub kind: Kind,
    /// Bytes.
    pub size: u64,
    /// Links; 0: the inode has no name any more.
    pub links: u32,
}

/// Why a call was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// ENOENT.
    NotFound,
    /// EEXIST.
    Exists,
    /// ENOTDIR.
    NotDirectory,
    /// EISDIR.
    IsDirectory,
    /// ENOTEMPTY.
    NotEmpty,
    /// EINVAL.
    Invalid,
    /// ESTALE.
    Stale,
}

/// The answer to a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The call was carried out.
    Done,
    /// Attributes of an inode.
    Seen(Seen),
    /// An opened file.
    Opened {
        /// The file.
        seen: Seen,
        /// The call made the file.
        created: bool,
    },
    /// All names of a directory, sorted.
    Names(Vec<(Name, Seen)>),
    /// The call was refused.
    Failed(Failure),
    /// An answer that is always wrong, such as a name that no client made.
    Odd(String),
}

/// A line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// A tree. No operation concerns two trees.
    Tree {
        /// The tree's number.
        tree: u32,
        /// The tree's roots: directories that are empty at first, and are never removed.
        roots: Vec<u64>,
    },
    /// An operation.
    Did(OperationRecord),
}

/// An operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRecord {
    /// The tree's number.
    pub tree: u32,
    /// The client's name.
    pub client: String,
    /// Time of the call, in nanoseconds since the history began.
    pub called: u64,
    /// The call.
    pub operation: Operation,
    /// Time of the return, and the answer; `None`: the client got no answer.
    pub returned: Option<(u64, Answer)>,
}

/// A line that can't be parsed.
#[derive(Debug)]
pub struct Malformed {
    /// The line's number, from 1.
    pub line: usize,
    /// The error.
    pub why: String,
}

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "line {}: {}", self.line, self.why)
    }
}

impl std::error::Error for Malformed {}

/// One tree's part of a history.
#[derive(Clone, Debug, Default)]
pub struct Part {
    /// The tree's roots.
    pub roots: Vec<u64>,
    /// The client of each operation, in the order of `operations`.
    pub clients: Vec<String>,
    /// The operations.
    pub operations: Vec<Timed<Operation, Answer>>,
}

/// A history, by tree.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The trees.
    pub trees: BTreeMap<u32, Part>,
}

/// The result of a check.
#[derive(Clone, Debug, Serialize)]
pub struct Checked {
    /// Whether every tree's operations have an order.
    pub linearizable: bool,
    /// Number of operations.
    pub operations: usize,
    /// Number of operations without an answer.
    pub unknown: usize,
    /// Number of trees.
    pub partitions: usize,
    /// Operations in the largest tree.
    pub longest: usize,
    /// The most operations in flight at once in one tree, without those that got no answer.
    pub concurrent: usize,
    /// Configurations that the search has entered.
    pub configurations: usize,
    /// Trees whose search reached the limit. Their result is unknown.
    pub gave_up: Vec<u32>,
    /// An explanation for each tree without an order.
    pub violations: Vec<String>,
}

impl History {
    /// The history with these lines.
    pub fn new(lines: impl IntoIterator<Item = Line>) -> Self {
        let mut history = Self::default();
        for line in lines {
            history.add(line);
        }
        history
    }

    fn add(&mut self, line: Line) {
        match line {
            Line::Tree { tree, roots } => self.trees.entry(tree).or_default().roots.extend(roots),
            Line::Did(OperationRecord { tree, client, called, operation, returned }) => {
                let part = self.trees.entry(tree).or_default();
                part.clients.push(client);
                part.operations.push(Timed { called, operation, returned });
            }
        }
    }

    /// Parses a history file.
    pub fn parse(text: &str) -> Result<Self, Malformed> {
        let mut history = Self::default();
        for (n, line) in text.lines().enumerate().filter(|(_, l)| !l.trim().is_empty()) {
            let parsed = serde_json::from_str(line);
            history.add(parsed.map_err(|e| Malformed { line: n + 1, why: e.to_string() })?);
        }
        Ok(history)
    }

    /// Checks all trees.
    pub fn check(&self, limit: Limit) -> Checked {
        let mut checked = Checked {
            linearizable: true,
            operations: self.trees.values().map(|p| p.operations.len()).sum(),
            unknown: self.trees.values().map(Part::unknown).sum(),
            partitions: self.trees.len(),
            longest: self.trees.values().map(|p| p.operations.len()).max().unwrap_or(0),
            concurrent: self.trees.values().map(Part::concurrent).max().unwrap_or(0),
            configurations: 0,
            gave_up: Vec::new(),
            violations: Vec::new(),
        };
        for (id, part) in &self.trees {
            let (verdict, tree) = part.check(limit);
            checked.linearizable &= matches!(verdict, Verdict::Linearizable { .. });
            checked.configurations += match &verdict {
                Verdict::Linearizable { configurations, .. }
                | Verdict::GaveUp { configurations } => *configurations,
                Verdict::Not(stuck) => stuck.configurations,
            };
            match verdict {
                Verdict::Linearizable { .. } => {}
                Verdict::GaveUp { .. } => checked.gave_up.push(*id),
                Verdict::Not(stuck) => {
                    let told = explain::explain(part, &tree, &stuck);
                    checked.violations.push(format!("tree {id}: {told}"));
                }
            }
        }
        checked
    }
}

impl Part {
    /// Searches for an order.
    pub fn check(&self, limit: Limit) -> (Verdict<crate::tree::TreeState>, Tree) {
        let answers = self.operations.iter().enumerate();
        let answers = answers.filter_map(|(n, o)| Some((n, &o.operation, &o.returned.as_ref()?.1)));
        let tree = Tree::new(&self.roots, answers);
        (search(&tree, &self.operations, limit), tree)
    }

    fn unknown(&self) -> usize {
        self.operations.iter().filter(|o| o.returned.is_none()).count()
    }

    fn concurrent(&self) -> usize {
        let mut moments = Vec::new();
        for o in &self.operations {
            if let Some((until, _)) = o.returned {
                moments.extend([(o.called, 0), (until, 1)]);
            }
        }
        moments.sort_unstable();
        let (mut now, mut most) = (0usize, 0);
        for (_, end) in moments {
            now = if end == 1 { now.saturating_sub(1) } else { now + 1 };
            most = most.max(now);
        }
        most
    }
}
