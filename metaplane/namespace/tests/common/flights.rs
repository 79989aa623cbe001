//! The leader's S3 requests: what an upload contains, what happens to a request, and what the
//! leader learns of it.

use super::*;

const SOURCE_CHANGED: &str = "source changed";
const BASE_GONE: &str = "base gone";

/// Content of an upload.
enum ObjectBytes {
    Bytes(Vec<u8>),
    NotSealed,
    BaseGone,
}

/// An S3 mutation in flight.
#[derive(Clone, Debug)]
pub enum Flight {
    Put { plan: Box<ObjectUploadPlan>, object: Option<Object> },
    Delete { key: String, nonce: u128, condition: PutPrecondition },
}
impl Flight {
    pub fn nonce(&self) -> u128 {
        match self {
            Self::Put { plan, .. } => plan.request_nonce,
            Self::Delete { nonce, .. } => *nonce,
        }
    }
    pub fn key(&self) -> &str {
        match self {
            Self::Put { plan, .. } => &plan.key,
            Self::Delete { key, .. } => key,
        }
    }
}

/// What happens to an S3 request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Fine,
    /// The request is carried out, but its reply is lost.
    LostReply,
    /// The request never arrives, and there is no reply.
    LostRequest,
    Refused,
}

impl World {
    fn object_bytes(&self, plan: &ObjectUploadPlan) -> ObjectBytes {
        let size = plan.attr.size as usize;
        let mut body = vec![0u8; size];
        let mut covered = vec![false; size];
        let empty = Vec::new();
        let pins =
            match self.node.get(&plan.inode).and_then(|h| h.pins.get(&plan.write_generation.0)) {
                Some(p) => p,
                None if size == 0 => &empty,
                None => return ObjectBytes::NotSealed,
            };
        for (g, start, bytes) in pins {
            if *g <= plan.layout_before_flush.last_flushed_generation.0 {
                continue;
            }
            for (i, b) in bytes.iter().enumerate() {
                let at = *start as usize + i;
                if at < size {
                    body[at] = *b;
                    covered[at] = true;
                }
            }
        }
        for (at, byte) in plan.layout_before_flush.inline_data.0.iter().enumerate().take(size) {
            body[at] = if covered[at] { body[at] } else { *byte };
        }
        if let Some(b) = &plan.layout_before_flush.backing_object {
            let valid = (b.valid_bytes() as usize).min(size);
            if covered[..valid].iter().any(|c| !c) {
                let Some(o) = self.bucket.objects.get(&b.key).filter(|o| o.etag == b.etag) else {
                    return ObjectBytes::BaseGone;
                };
                for at in 0..valid {
                    if !covered[at] {
                        body[at] = o.body[at];
                    }
                }
            }
        }
        ObjectBytes::Bytes(body)
    }
    pub(super) fn object(&self, plan: &ObjectUploadPlan) -> Result<Object, S3MutationResult> {
        let body = match (plan.attr.kind, &plan.layout_before_flush.backing_object) {
            (FileKind::Directory | FileKind::HardLink, _) => Vec::new(),
            (FileKind::File, _) if plan.attr.size == 0 => Vec::new(),
            (FileKind::File, Some(b)) if !plan.has_changed_data => {
                match self.bucket.objects.get(&b.key).filter(|o| o.etag == b.etag) {
                    Some(o) => o.body.clone(),
                    None => return Err(S3MutationResult::Failed(SOURCE_CHANGED.into())),
                }
            }
            (FileKind::File, _) if plan.is_nonempty_non_inline_file() => match self
                .object_bytes(plan)
            {
                ObjectBytes::Bytes(b) => b,
                ObjectBytes::NotSealed => {
                    return Err(S3MutationResult::Failed("not sealed".into()));
                }
                ObjectBytes::BaseGone => return Err(S3MutationResult::Failed(BASE_GONE.into())),
            },
            _ => plan.inline_body.clone().expect("the plan has its bytes"),
        };
        Ok(Object {
            etag: if plan.forces_multipart { "-1".to_owned() } else { String::new() },
            body,
            nonce: Some(plan.request_nonce),
            mode: plan.attr.mode,
            kind: plan.attr.kind,
            mtime: plan.attr.mtime,
            xattrs: plan.xattrs.clone(),
            link: plan.hard_link_version.map(|v| (bucket::tag_of(v), plan.key.clone())),
        })
    }
    /// Result of a lookup (HEAD) for an attempt.
    pub fn look_up_outcome(
        &self,
        key: &str,
        nonce: u128,
        condition: &PutPrecondition,
        store: bool,
    ) -> S3MutationResult {
        match self.bucket.objects.get(key) {
            None if !store => S3MutationResult::Deleted,
            None => S3MutationResult::Missing,
            Some(o) if o.nonce == Some(nonce) => {
                S3MutationResult::Stored { etag: o.etag.clone(), length: o.body.len() as u64 }
            }
            Some(o) if *condition == PutPrecondition::IfMatch(o.etag.clone()) => {
                S3MutationResult::Failed("the request had no effect".into())
            }
            Some(o) if self.is_dangling_request(key, o) => {
                S3MutationResult::LateObject(left_over(o))
            }
            Some(o) => S3MutationResult::Foreign(ForeignS3Object {
                etag: o.etag.clone(),
                size: o.body.len() as u64,
                attrs: attrs_of(o),
            }),
        }
    }
    /// Carries out an S3 request. Returns what the leader learns.
    pub fn fly(&mut self, flight: &Flight, fate: Fate) -> S3MutationResult {
        let happens = matches!(fate, Fate::Fine | Fate::LostReply);
        let (key, nonce, condition, store) = match flight {
            Flight::Put { plan, object } => {
                let object = match object.clone().map_or_else(|| self.object(plan), Ok) {
                    Ok(o) => o,
                    Err(result) => return result,
                };
                if happens {
                    self.bucket.put(&plan.key, &plan.precondition, object);
                    self.sent.insert((plan.key.clone(), plan.inode));
                }
                (&plan.key, plan.request_nonce, &plan.precondition, true)
            }
            Flight::Delete { key, nonce, condition } => {
                if happens && self.bucket.delete(key, condition) {
                    let gone = self.sent.iter().filter(|s| s.0 == *key);
                    self.removed.extend(gone.map(|s| (s.clone(), self.nonces)));
                }
                (key, *nonce, condition, false)
            }
        };
        if fate == Fate::Refused {
            return S3MutationResult::Failed("503".into());
        }
        self.look_up_outcome(key, nonce, condition, store)
    }
    pub fn report(&mut self, flight: &Flight, result: S3MutationResult) {
        let command = match flight {
            Flight::Put { plan, .. } => Command::FlushCommit(vec![FlushOutcome {
                inode: plan.inode,
                write_generation: plan.write_generation,
                request_nonce: plan.request_nonce,
                result,
            }]),
            Flight::Delete { nonce, .. } => Command::KeyDone(vec![(*nonce, result)]),
        };
        self.done(command);
    }
    pub fn flight_done(&mut self, i: usize, fate: Fate, ambiguous: bool) {
        let flight = self.flights.remove(i);
        if matches!(fate, Fate::LostReply | Fate::LostRequest) {
            self.doubt(flight.nonce());
        }
        if fate == Fate::LostRequest {
            self.lose(flight.clone());
        }
        let result = self.fly(&flight, fate);
        let doubt = ambiguous && matches!(fate, Fate::LostReply | Fate::LostRequest);
        let source_changed = [SOURCE_CHANGED, BASE_GONE]
            .iter()
            .any(|why| result == S3MutationResult::Failed((*why).into()));
        if !doubt {
            self.report(&flight, result);
        }
        if source_changed && let Flight::Put { plan, .. } = &flight {
            self.check_base(plan);
        }
    }
}
