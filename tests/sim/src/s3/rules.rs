//! The faults that a test with a script orders for single requests. No seed draws them.

use super::request::Request;
use super::{Object, S3Server};
use crate::os::{self, Machine};
use bytes::Bytes;
use ebb_bucket::Operation;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The pause before a script's function is asked again about a held request.
const HOLD_INTERVAL: Duration = Duration::from_millis(20);

type ChooseFault = Rc<dyn Fn(&ArrivedRequest) -> Option<FaultKind>>;

thread_local! {
    /// By the server's machine. It isn't in the server's state, because that must be `Send`.
    static CHOOSE_FAULT: RefCell<BTreeMap<Machine, ChooseFault>> = RefCell::default();
}

/// A request whose whole body has arrived at S3.
#[derive(Clone, Debug)]
pub struct ArrivedRequest {
    pub time: Duration,
    pub operation: Operation,
    /// The prefix for a listing, and empty for a batch of deletes.
    pub key: String,
    pub query: BTreeMap<String, String>,
    pub headers: BTreeMap<String, String>,
    pub body: Bytes,
    /// Whether the request has already got [`FaultKind::Hold`].
    pub is_held: bool,
}

/// What happens to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The request takes effect, and the connection is reset.
    LostReply,
    /// The request has no effect, and the connection is reset.
    LostRequest,
    /// The connection is reset, and the request takes effect this much later.
    Late { ms: u64 },
    /// The request has no effect, and gets 500.
    InternalError,
    /// The request takes effect, and gets 500.
    InternalErrorAfter,
    /// The request has no effect, and gets 503.
    SlowDown,
    /// The request has no effect, and gets 403.
    Denied,
    /// The request has no effect, and gets this HTTP status and error code.
    Refuse(u16, &'static str),
    /// The request has no effect, and gets the status 200 with this etag and body.
    Pretend { etag: String, body: String },
    /// S3 waits a moment, and then chooses again, also after the caller has given up.
    Hold,
    /// S3 waits before it carries the request out.
    Delay { ms: u64 },
    /// S3 waits before it replies.
    DelayReply { ms: u64 },
    /// One bit is wrong in this byte of the reply's body.
    Flip { byte: usize },
}

/// A fault, and the requests that get it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultRule {
    kind: FaultKind,
    operation: Operation,
    key_part: String,
    /// `None`: no limit.
    requests_left: Option<u64>,
}

impl FaultRule {
    pub fn for_every_request(operation: Operation, kind: FaultKind) -> Self {
        Self { kind, operation, key_part: String::new(), requests_left: None }
    }

    pub fn for_next_requests(operation: Operation, count: u64, kind: FaultKind) -> Self {
        assert!(count > 0, "a rule for no request");
        Self { requests_left: Some(count), ..Self::for_every_request(operation, kind) }
    }

    #[must_use]
    pub fn with_key_containing(self, part: impl Into<String>) -> Self {
        Self { key_part: part.into(), ..self }
    }
}

/// The rules that are in force.
#[derive(Default)]
pub(super) struct FaultRules {
    rules: Vec<FaultRule>,
    hit_count: u64,
}

impl FaultRules {
    /// Returns the fault of the first rule that matches `request`, and counts it.
    fn take_fault_for(&mut self, request: &Request) -> Option<FaultKind> {
        let rule = self.rules.iter_mut().find(|rule| {
            rule.operation == request.operation && request.key.contains(&rule.key_part)
        })?;
        rule.requests_left = rule.requests_left.map(|left| left - 1);
        let kind = rule.kind.clone();
        self.rules.retain(|rule| rule.requests_left != Some(0));
        self.hit_count += 1;
        Some(kind)
    }
}

impl S3Server {
    /// Adds a rule. A request gets the fault of the oldest rule that matches it, and no other.
    pub fn add_rule(&self, rule: FaultRule) {
        self.state().rules.rules.push(rule);
    }

    /// Has `choose` decide about each request that no rule matches. It runs in S3's process.
    pub fn choose_faults_with(
        &self,
        choose: impl Fn(&ArrivedRequest) -> Option<FaultKind> + 'static,
    ) {
        let choose: ChooseFault = Rc::new(choose);
        CHOOSE_FAULT.with_borrow_mut(|all| all.insert(self.machine(), choose));
    }

    /// Returns the fault that a script has ordered for `request`, when it holds it no longer.
    pub(super) async fn ordered_fault(
        &self,
        request: &Request,
        body: Option<&Bytes>,
    ) -> Option<FaultKind> {
        let mut is_held = false;
        let time = os::now();
        loop {
            let by_rule = self.state().rules.take_fault_for(request);
            let fault = by_rule.or_else(|| {
                let choose = CHOOSE_FAULT.with_borrow(|all| all.get(&self.machine()).cloned())?;
                choose(&ArrivedRequest {
                    time,
                    operation: request.operation,
                    key: request.key_or_prefix().to_owned(),
                    query: request.query.clone(),
                    headers: request.headers.iter().map(|(k, v)| (k.into(), v.into())).collect(),
                    body: body?.clone(),
                    is_held,
                })
            });
            if fault != Some(FaultKind::Hold) {
                return fault;
            }
            is_held = true;
            os::sleep(HOLD_INTERVAL).await;
        }
    }

    /// Like [`Self::put`], with the object's own etag and metadata. Its bytes aren't read.
    pub fn put_object(&self, key: &str, object: Object) {
        let mut state = self.state();
        let object = Object { last_modified_s: state.clock_s(), ..object };
        state.change(key, None, Some(object));
    }

    pub fn clear_rules(&self) {
        self.state().rules.rules.clear();
    }

    /// Returns the rules that aren't used up.
    pub fn remaining_rules(&self) -> Vec<FaultRule> {
        self.state().rules.rules.clone()
    }

    /// Returns how many requests have got the fault of a rule.
    pub fn rule_hit_count(&self) -> u64 {
        self.state().rules.hit_count
    }
}
