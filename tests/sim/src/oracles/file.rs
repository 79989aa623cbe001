//! The changes of one file's bytes, and the check of a read against them.
//!
//! A read must see each change whose [`Receipt`] says so, in order. Every other change may show or
//! not, byte by byte, and even on top of later ones: a write without a reply can arrive late.

use super::content::{Content, describe};
use super::receipt::{Receipt, Window};
use std::cell::RefCell;
use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;
use std::time::Duration;

#[derive(Clone, Debug)]
enum Effect {
    Write(Range<u64>, Content),
    Truncate(u64),
}

impl Effect {
    /// Returns the bytes that the change sets, and their new content.
    fn bytes(&self) -> (Range<u64>, Content) {
        match self {
            Self::Write(range, content) => (range.clone(), *content),
            Self::Truncate(size) => (*size..u64::MAX, Content::ZEROS),
        }
    }
}

/// What a client or the bucket has shown of a file.
#[derive(Clone, Copy, Debug)]
pub struct Seen<'a> {
    /// The sizes that the file may have had: one if it was told, several after a read.
    pub size_min: u64,
    pub size_max: u64,
    pub offset: u64,
    pub bytes: &'a [u8],
}

impl<'a> Seen<'a> {
    pub fn size(size: u64) -> Self {
        Self { size_min: size, size_max: size, offset: 0, bytes: &[] }
    }

    pub fn whole(bytes: &'a [u8]) -> Self {
        Self { bytes, ..Self::size(bytes.len() as u64) }
    }

    /// The result of a read of `range`. A short read shows where the file ends.
    pub fn part(range: Range<u64>, bytes: &'a [u8]) -> Self {
        let end = range.start + bytes.len() as u64;
        let size_min = if bytes.is_empty() { 0 } else { end };
        let size_max = if end < range.end { end } else { u64::MAX };
        Self { size_min, size_max, offset: range.start, bytes }
    }
}

/// One inode, under whichever names.
#[derive(Debug)]
pub struct FileModel {
    /// The content and the size with which the file appeared.
    first: (Content, u64),
    changes: RefCell<Vec<(Effect, Rc<Receipt>)>>,
}

impl FileModel {
    /// A file that appears at once with `size` bytes of `content`.
    pub fn new(content: Content, size: u64) -> Rc<Self> {
        Rc::new(Self { first: (content, size), changes: RefCell::default() })
    }

    pub fn empty() -> Rc<Self> {
        Self::new(Content::ZEROS, 0)
    }

    pub fn record_write(&self, range: Range<u64>, content: Content, receipt: &Rc<Receipt>) {
        if !range.is_empty() {
            self.changes.borrow_mut().push((Effect::Write(range, content), Rc::clone(receipt)));
        }
    }

    pub fn record_truncate(&self, size: u64, receipt: &Rc<Receipt>) {
        self.changes.borrow_mut().push((Effect::Truncate(size), Rc::clone(receipt)));
    }

    pub(super) fn changed_at(&self) -> Option<Duration> {
        self.changes.borrow().last().map(|(_, receipt)| receipt.began)
    }

    /// Returns the offsets at which changes have begun. Reads around them find most.
    pub fn changed_offsets(&self) -> Vec<u64> {
        self.changes.borrow().iter().map(|(effect, _)| effect.bytes().0.start).chain([0]).collect()
    }

    /// Returns the changes that a read must see, oldest first, and those that it may see.
    fn certain_and_possible(&self, window: Window) -> (Vec<Effect>, Vec<Effect>) {
        let (mut certain, mut possible) = (Vec::new(), Vec::new());
        let (content, size) = self.first;
        certain.push(Effect::Write(0..size, content));
        for (effect, receipt) in self.changes.borrow().iter() {
            if receipt.must_be_seen(window, false) {
                certain.push(effect.clone());
            } else if !receipt.has_no_effect() {
                possible.push(effect.clone());
            }
        }
        (certain, possible)
    }

    /// Returns the sizes that a read may find.
    pub fn sizes(&self, window: Window) -> RangeInclusive<u64> {
        let (certain, possible) = self.certain_and_possible(window);
        let size = certain.iter().fold(0, |size, effect| match effect {
            Effect::Write(range, _) => range.end.max(size),
            Effect::Truncate(size) => *size,
        });
        possible.iter().fold(size..=size, |sizes, effect| match effect {
            Effect::Write(range, _) => *sizes.start()..=range.end.max(*sizes.end()),
            Effect::Truncate(size) => *size.min(sizes.start())..=*size.max(sizes.end()),
        })
    }

    /// Checks that a read of this file may have shown `seen`.
    pub fn check(&self, seen: Seen<'_>, window: Window) -> Result<(), String> {
        let sizes = self.sizes(window);
        if seen.size_max < *sizes.start() || seen.size_min > *sizes.end() {
            let size = if seen.size_max < *sizes.start() { seen.size_max } else { seen.size_min };
            return Err(format!("the size is {size}, and not in {sizes:?}"));
        }
        let (certain, possible) = self.certain_and_possible(window);
        let read = seen.offset..seen.offset + seen.bytes.len() as u64;
        let ranges = certain.iter().chain(&possible).map(|effect| effect.bytes().0);
        let edges = ranges.flat_map(|range| [range.start, range.end]).filter(|e| read.contains(e));
        let mut edges = Vec::from_iter(edges.chain([read.start, read.end]));
        edges.sort_unstable();
        edges.dedup();
        for piece in edges.windows(2).map(|pair| pair[0]..pair[1]) {
            let content_of = |effect: &Effect| {
                let (range, content) = effect.bytes();
                range.contains(&piece.start).then_some(content)
            };
            let last = certain.iter().rev().find_map(content_of).unwrap_or(Content::ZEROS);
            let allowed = Vec::from_iter(possible.iter().filter_map(content_of).chain([last]));
            let found = &seen.bytes[(piece.start - read.start) as usize..];
            let found = &found[..(piece.end - piece.start) as usize];
            if let Some(wrong) = first_wrong_byte(found, piece.clone(), &allowed) {
                let found = describe(seen.bytes, read.start, wrong);
                let allowed = Vec::from_iter(allowed.iter().map(Content::to_string)).join(" or ");
                return Err(format!("at offset {wrong} there is {found}, and not {allowed}"));
            }
        }
        Ok(())
    }
}

/// Returns the offset of the first byte in `range` that none of the `allowed` contents has there.
fn first_wrong_byte(found: &[u8], range: Range<u64>, allowed: &[Content]) -> Option<u64> {
    let mut versions = Vec::new();
    for content in allowed.iter().rev() {
        let bytes = content.bytes(range.clone());
        if bytes == found {
            return None;
        }
        versions.push(bytes);
    }
    let wrong = (0..found.len()).find(|at| versions.iter().all(|bytes| bytes[*at] != found[*at]));
    wrong.map(|at| range.start + at as u64)
}

impl fmt::Display for FileModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a file that appeared with {} bytes of {}", self.first.1, self.first.0)?;
        self.changes.borrow().iter().try_for_each(|(effect, receipt)| match effect {
            Effect::Write(range, content) => write!(f, "\n      {content} at {range:?} {receipt}"),
            Effect::Truncate(size) => write!(f, "\n      truncated to {size} {receipt}"),
        })
    }
}
