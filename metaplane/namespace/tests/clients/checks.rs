//! Comparisons of answers, and of the log's state, with the model.

use super::*;

impl Sim {
    /// The model with the queued changes of some clients.
    pub(super) fn visible_tree(&self, counts: impl Fn(usize) -> bool) -> Tree {
        let mut tree = self.model.clone();
        let clients = (0..self.clients.len()).filter(|c| counts(*c));
        clients.flat_map(|c| &self.clients[c].queued).for_each(|change| tree.apply_queued(change));
        tree
    }

    pub(super) fn check_answer(
        &self,
        tree: &Tree,
        call: &Call,
        answer: FsResult<QueryReply>,
        source: &str,
    ) {
        assert_eq!(
            answer.as_ref().err(),
            tree.result(call).as_ref().err(),
            "{source} is wrong: {call:?}"
        );
        let check = |attr: &Attr| tree.check_attr(attr, true, source);
        match answer {
            Ok(QueryReply::Attr(attr)) => {
                let right =
                    if let Call::Lookup(at) = call { tree.find(at) } else { Ok(call.subject()) };
                assert_eq!(Ok(attr.inode), right, "{source} is wrong: {call:?}");
                check(&attr);
            }
            Ok(QueryReply::Page { entries, .. }) => {
                let names =
                    BTreeMap::from_iter(entries.iter().map(|e| (text(&e.name), e.attr.inode)));
                assert_eq!(
                    names,
                    tree.0[&call.subject()].names,
                    "{source} has wrong names: {call:?}"
                );
                entries
                    .iter()
                    .filter(|e| e.attr_completeness == AttrCompleteness::Attrs)
                    .for_each(|e| check(&e.attr));
            }
            _ => {}
        }
    }

    /// Checks the result of a request, before the model has its change. Its call began after
    /// the changes of the batch `follows`.
    pub(super) fn check_result(&self, c: usize, call: &Call, follows: u64, result: FsResult<()>) {
        let (subject, tree) = (call.subject(), self.visible_tree(|_| true));
        let is_open = |client: &Client| client.files.contains_key(&subject);
        let is_right_without_later_calls = || {
            self.clients[c].queued.iter().all(|change| change.batch > follows)
                && self.visible_tree(|other| other != c).result(call) == result
        };
        let is_excused = match (&result, call) {
            (Err(FsError::ShuttingDown), _) => self.is_shutting_down,
            (Err(FsError::QuotaExceeded), _) => self.used()[1] >= self.limits[1],
            // The client's other program may have emptied the directory after this call began.
            (Err(FsError::NotEmpty), _) => is_right_without_later_calls(),
            // It may also have removed the inode since then.
            (Ok(()), Call::Chmod(..)) if is_right_without_later_calls() => true,
            (Err(FsError::NameTooLong), _) => self.has_long_names,
            (Err(FsError::NotPermitted(_)), Call::Link(..)) if self.in_job.contains(&subject) => {
                true
            }
            (Err(_), Call::Link(..)) if tree.get(subject).is_err() => true,
            (Err(FsError::CrossDevice), Call::Rename(_, to) | Call::Link(_, to)) => {
                self.w.attr(subject).volume != self.w.attr(to.0).volume
            }
            (Err(FsError::Stale), Call::Open(_) | Call::Close(..)) if is_open(&self.clients[c]) => {
                panic!("an open file is gone: {call:?}")
            }
            // The model has no files without a name.
            (Ok(()), _) => tree.get(subject).is_err() && self.w.attr(subject).nlink == 0,
            _ => false,
        };
        let [got, right] = [result, tree.result(call)].map(|r| r.map_err(|error| error.errno()));
        assert!(
            is_excused || got == right,
            "the leader is wrong: {call:?}: {got:?}, not {right:?}"
        );
    }

    /// What a reader gets: the base, and the node's bytes on top of it.
    fn content(&self, attr: &Attr) -> Vec<u8> {
        if attr.kind == FileKind::Symlink
            && let Ok(QueryReply::Link(target)) = self.w.query(Query::ReadLink(attr.inode))
        {
            return target;
        }
        let layout = self
            .w
            .read()
            .make_read_grant_for_leader(attr.inode)
            .expect("a file has a layout")
            .layout;
        let current = layout.clone();
        let object =
            |base: BackingObject| self.w.bucket.objects.get(&base.key).expect("an object is gone");
        let mut bytes =
            layout.backing_object.map_or(layout.inline_data.0, |base| object(base).body.clone());
        bytes.resize(attr.size as usize, 0);
        // The node may have staged bytes of an empty file, and may not know that they are gone.
        let mut held = self.w.node.get(&attr.inode).filter(|_| attr.size > 0).cloned();
        held.iter_mut().for_each(|held| held.install(&current));
        let extents = held.iter().flat_map(|held| &held.extents);
        for (_, at, written) in extents.filter(|extent| extent.0 > layout.last_flushed_generation.0)
        {
            bytes[*at as usize..][..written.len()].copy_from_slice(written);
        }
        bytes
    }

    /// Checks that the log has exactly the model. `has_new_stamps`: the leader has decided some.
    pub(super) fn check_log(&mut self, has_new_stamps: bool) {
        for (inode, node) in self.model.0.clone() {
            let attr =
                self.w.read().attr_and_is_incomplete(inode).expect("the log lacks an inode").0;
            if node.kind == FileKind::Directory {
                let names = self.w.read().entries(inode, b"", 1_000).expect("readable");
                let names = BTreeMap::from_iter(names.iter().map(|(name, i)| (text(name), *i)));
                assert_eq!(names, node.names, "the log has wrong names: {inode}");
            } else {
                assert!(self.content(&attr) == node.bytes, "a file has wrong bytes: {inode}");
            }
            self.model.check_attr(&attr, !has_new_stamps, "the log");
            if node.stamps != Some(stamps(&attr)) {
                let is_later = node.stamps.is_none_or(|([.., ctime], _)| attr.ctime >= ctime);
                assert!(is_later, "a ctime went back: {attr:?}");
                self.model.edit(inode, |node| node.stamps = Some(stamps(&attr)));
            }
        }
    }
}
