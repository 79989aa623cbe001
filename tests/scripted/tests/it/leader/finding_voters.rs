//! Tests how a client of the metadata plane learns of new voters, and when it pings.

use super::common::{KEY, TIMEOUT, listen};
use bytes::Bytes;
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::{ClusterId, Opcode, ProtocolVersion, ReplyStatus, SessionId, codec};
use ebb_metaplane_protocol::lease::RecallWatchRequest;
use ebb_metaplane_protocol::{Request, Response, SessionCall, SessionReply};
use ebb_rpc::server::{Peer, RpcRequestHandler, RpcServerCounters, serve};
use ebb_rpc::{CallerIdentity, Frame, MetaClient};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The voters, with the number of their last change.
type Voters = Arc<Mutex<(u64, Vec<String>)>>;
type Mortal = Arc<Mutex<Option<Opcode>>>;

/// A leader that counts the requests for the voters' addresses.
struct Server {
    voters: Voters,
    asked: watch::Sender<u64>,
    /// The kind of request at which the server stops. A ping then gets no reply, another call does.
    mortal: Mortal,
    stop: CancellationToken,
}

impl RpcRequestHandler for Server {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        let (membership, addresses) = self.voters.lock().expect("whole").clone();
        let dies = *self.mortal.lock().expect("whole") == Some(frame.header.opcode);
        if dies {
            self.stop.cancel();
        }
        let body = match frame.header.opcode {
            Opcode::Ping if dies => return std::future::pending().await,
            Opcode::Ping => {
                self.asked.send_modify(|n| *n += 1);
                Bytes::from(addresses.join(","))
            }
            _ => codec::encode(&Response::Session(Ok(SessionReply::Done)), ProtocolVersion::NEWEST)
                .into(),
        };
        let header = frame.header.reply(ReplyStatus::Ok).with_raft_membership_index(membership);
        Frame::new(header, body, Bytes::new())
    }
}

struct Running {
    address: String,
    asked: watch::Receiver<u64>,
    mortal: Mortal,
    stop: CancellationToken,
}

async fn server(voters: &Voters) -> Running {
    let (listener, address) = listen().await;
    let (tx, asked) = watch::channel(0);
    let (stop, mortal) = (CancellationToken::new(), Mortal::default());
    let handler = Server {
        voters: Arc::clone(voters),
        asked: tx,
        mortal: Arc::clone(&mortal),
        stop: stop.clone(),
    };
    let (handler, s, key) = (Arc::new(handler), stop.clone(), ClusterKey::new(KEY));
    let counters = Arc::new(RpcServerCounters::default());
    tokio::spawn(serve(listener, key, ClusterId(7), 1 << 20, handler, counters, s));
    Running { address, asked, mortal, stop }
}

async fn call(client: &MetaClient) {
    let request = Request::Session(SessionCall::renewal(SessionId(1)));
    client.call(&request, TIMEOUT).await.expect("a leader replies");
}

/// Waits until an idle client has learned this address.
async fn knows(client: &MetaClient, address: &String) {
    let heard = async {
        while !client.known_addresses().contains(address) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    // This is shorter than the interval of an idle client's pings.
    tokio::time::timeout(Duration::from_secs(4), heard).await.expect("the client asks at once");
}

/// Voters are replaced as fast as possible. A reply after a change makes the client ask for the
/// addresses at once. So it finds the group even when no voter is left that it knew first.
#[test]
fn voters_that_are_replaced_in_no_time_are_followed() {
    ebb_sim::test(|| async {
        let voters: Voters = Arc::default();
        let set = |v| *voters.lock().expect("whole") = v;
        let mut old = server(&voters).await;
        set((0, vec![old.address.clone()]));
        let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client);
        let client = MetaClient::new(vec![old.address.clone()], identity);
        call(&client).await;
        for change in 1..20u64 {
            let new = server(&voters).await;
            set((change, vec![old.address.clone(), new.address.clone()]));
            call(&client).await;
            knows(&client, &new.address).await;
            old.stop.cancel();
            call(&client).await;
            old = new;
        }
    });
}

/// If the server that reported a change stops, the client asks another server at once. At its next
/// call perhaps no known server would be left.
#[test]
fn new_voters_are_learned_though_the_reporting_server_has_stopped() {
    ebb_sim::test(|| async {
        for dies_of in [Opcode::Ping, Opcode::Meta].into_iter().cycle().take(12) {
            let voters: Voters = Arc::default();
            let (a, b) = (server(&voters).await, server(&voters).await);
            let of = |all: &[&Running]| all.iter().map(|s| s.address.clone()).collect::<Vec<_>>();
            *voters.lock().expect("whole") = (1, of(&[&a, &b]));
            let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client);
            let client = MetaClient::new(of(&[&a]), identity);
            call(&client).await;
            knows(&client, &b.address).await;
            *a.mortal.lock().expect("whole") = Some(dies_of);
            let c = server(&voters).await;
            *voters.lock().expect("whole") = (2, of(&[&a, &b, &c]));
            call(&client).await;
            a.stop.cancelled().await;
            knows(&client, &c.address).await;
            b.stop.cancel();
            call(&client).await;
        }
    });
}

/// A voter that was cut off has an old list of voters. The client must ignore it.
#[test]
fn old_lists_of_voters_are_not_believed() {
    ebb_sim::test(|| async {
        let (newer, older): (Voters, Voters) = Default::default();
        let (a, b) = (server(&newer).await, server(&older).await);
        *newer.lock().expect("whole") = (9, vec![a.address.clone(), b.address.clone()]);
        *older.lock().expect("whole") = (4, vec![b.address.clone()]);
        let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client);
        let client = MetaClient::new(vec![a.address.clone()], identity);
        call(&client).await;
        let both = [a.address.clone(), b.address.clone()];
        while client.known_addresses() != both {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        a.stop.cancel();
        // The first calls may still reach the stopped server. Then the client connects to the one
        // with the old list, and asks it at once.
        while *b.asked.borrow() == 0 {
            call(&client).await;
        }
        call(&client).await;
        assert_eq!(client.known_addresses(), both);
    });
}

/// A leader that holds all calls, and counts pings.
struct HoldingLeader(watch::Sender<u64>);

impl RpcRequestHandler for HoldingLeader {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        if frame.header.opcode != Opcode::Ping {
            return std::future::pending().await;
        }
        self.0.send_modify(|pings| *pings += 1);
        Frame::new(frame.header.reply(ReplyStatus::Ok), Bytes::new(), Bytes::new())
    }
}

/// Lets a new client wait in a watch call. Returns the count of its pings.
async fn pings_during_watch_call(is_idle: bool) -> watch::Receiver<u64> {
    let (listener, address) = listen().await;
    let (sender, pings) = watch::channel(0);
    let (key, leader) = (ClusterKey::new(KEY), Arc::new(HoldingLeader(sender)));
    let (counters, stop) = (Arc::default(), CancellationToken::new());
    tokio::spawn(serve(listener, key, ClusterId(7), 1024, leader, counters, stop));
    let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client);
    let client = MetaClient::new(vec![address], identity);
    let call = RecallWatchRequest { is_idle, ..RecallWatchRequest::default() };
    let request = Request::Session(SessionCall::Watch(SessionId(1), call));
    tokio::spawn(async move { client.call(&request, TIMEOUT).await.is_ok() });
    pings
}

#[test]
fn the_watch_call_of_an_idle_client_causes_no_pings() {
    ebb_sim::test(|| async {
        let idle = pings_during_watch_call(true).await;
        let mut busy = pings_during_watch_call(false).await;
        let pinged = tokio::time::timeout(TIMEOUT, busy.wait_for(|pings| *pings >= 4)).await;
        assert!(pinged.is_ok_and(|pings| pings.is_ok()), "a client that isn't idle pings");
        // Each client pings once for the voters' addresses.
        let idle_pings = *idle.borrow();
        assert!(idle_pings <= 1, "{idle_pings} pings");
    });
}

/// One of several voters that elect a leader only after clients have asked them often.
struct Candidate {
    addresses: String,
    refusals_left: Arc<Mutex<u32>>,
}

impl RpcRequestHandler for Candidate {
    async fn handle(&self, _peer: Peer, frame: Frame) -> Frame {
        let mut refusals_left = self.refusals_left.lock().expect("whole");
        let body = match frame.header.opcode {
            Opcode::Ping => Bytes::from(self.addresses.clone()),
            _ if *refusals_left > 0 => {
                *refusals_left -= 1;
                return Frame::refusal(&frame.header, ReplyStatus::NotLeader, "");
            }
            _ => codec::encode(&Response::Session(Ok(SessionReply::Done)), ProtocolVersion::NEWEST)
                .into(),
        };
        Frame::new(frame.header.reply(ReplyStatus::Ok), body, Bytes::new())
    }
}

#[test]
fn during_an_election_a_client_makes_one_handshake_with_each_voter() {
    ebb_sim::test(|| async {
        let (listeners, all): (Vec<_>, Vec<_>) =
            [listen().await, listen().await].into_iter().unzip();
        let (refusals_left, counters) =
            (Arc::new(Mutex::new(0)), Arc::<RpcServerCounters>::default());
        for listener in listeners {
            let voter =
                Candidate { addresses: all.join(","), refusals_left: refusals_left.clone() };
            let (key, counters, stop) =
                (ClusterKey::new(KEY), counters.clone(), Default::default());
            tokio::spawn(serve(listener, key, ClusterId(7), 1024, Arc::new(voter), counters, stop));
        }
        let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client);
        let client = MetaClient::new(all[..1].to_vec(), identity);
        call(&client).await;
        knows(&client, &all[1]).await;
        *refusals_left.lock().expect("whole") = 8;
        let request = Request::Session(SessionCall::Close(SessionId(1)));
        client.call(&request, TIMEOUT).await.expect("a leader replies");
        assert_eq!(counters.accepted_connections.load(std::sync::atomic::Ordering::Relaxed), 2);
    });
}

/// Returns the address of a proxy to `server`, through which a handshake takes 1.5 s.
async fn with_slow_handshakes(server: &Running) -> String {
    let ((listener, address), to) = (listen().await, server.address.clone());
    tokio::spawn(async move {
        while let Ok(mut caller) = listener.accept().await {
            let to = to.clone();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(1500)).await;
                let mut server = ebb_rpc::host::current().connect(&to).await?;
                tokio::io::copy_bidirectional(&mut caller, &mut server).await
            });
        }
    });
    address
}

#[test]
fn a_client_reaches_voters_that_are_all_too_slow_for_its_first_timeout() {
    ebb_sim::test(|| async {
        let leader = server(&Voters::default()).await;
        let addresses =
            vec![with_slow_handshakes(&leader).await, with_slow_handshakes(&leader).await];
        let identity = CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client);
        call(&MetaClient::new(addresses, identity)).await;
    });
}
