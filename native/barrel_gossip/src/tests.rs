//! The gossip node over real links: endpoints on loopback, in one process.

#[path = "../../barrel_quic/tests/common/mod.rs"]
pub(crate) mod common;
mod edits;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use barrel_node::{Contact, Event, Link, LinkDown, Node, NodeId, Now};
use barrel_quic::endpoint::{CutPaths, Endpoint};
use barrel_quic::identity::name::NodeName;
use barrel_quic::link::Upper;
use barrel_quic::seam::{LinkEnd, LinkId, Peer, SecretRequest, StreamEnd, StreamEvents};
use barrel_quic::stream::Stream;
use bytes::Bytes;
use parking_lot::Mutex;

use self::common::{DEADLINE, Plan, SECRET, Watched, poll_until, secrets};
use crate::dials::UNUSED;
use crate::driver::MAX_INPUTS;
use crate::{DialInfo, DialInfoRequest, Gossip, GossipHooks, Notification, Settings, TAG};

/// The addresses of all nodes, in place of discovery.
type Addresses = Arc<Mutex<BTreeMap<NodeName, SocketAddr>>>;

/// Passes incoming gossip streams from the endpoint to the gossip node.
struct StreamRouter(OnceLock<Gossip>);

impl Upper for StreamRouter {
    fn secret(&self, request: SecretRequest) {
        let _ = request.answer.send(secrets(&[SECRET]));
    }

    fn incoming(&self, peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        (tag == TAG).then(|| self.0.get()?.incoming(peer, stream))?
    }

    fn up(&self, _link: LinkId, _peer: &Peer) {}

    fn down(&self, _link: LinkId, _peer: &Peer, _end: &LinkEnd) {}

    fn failed(&self, reason: &str) {
        panic!("an endpoint failed: {reason}");
    }
}

/// The callbacks of the gossip node.
struct Hooks {
    directory: Addresses,
    notified: Watched<bool>,
    /// If set, lookups wait here.
    held: Mutex<Option<Vec<DialInfoRequest>>>,
}

impl GossipHooks for Hooks {
    fn resolve(&self, request: DialInfoRequest) {
        if let Some(held) = &mut *self.held.lock() {
            return held.push(request);
        }
        let addresses = self.directory.lock().get(&request.name).copied();
        let _ = request.answer.send(DialInfo {
            addresses: addresses.into_iter().collect(),
            secret: SECRET.to_vec(),
        });
    }

    fn events_ready(&self) {
        self.notified.update(|notified| *notified = true);
    }
}

/// An endpoint with its gossip node.
struct Member {
    name: NodeName,
    endpoint: Arc<Endpoint>,
    router: Arc<StreamRouter>,
    hooks: Arc<Hooks>,
    seen: Vec<Event>,
}

impl Member {
    fn start(number: usize, directory: &Addresses, change: impl FnOnce(&mut Settings)) -> Self {
        let plan = Plan::member(&format!("n{number}@127.0.0.1"));
        let name = plan.name.member().unwrap().clone();
        let router = Arc::new(StreamRouter(OnceLock::new()));
        let endpoint = Endpoint::start(plan.config(), Arc::clone(&router) as _)
            .unwrap_or_else(|e| panic!("{e}"));
        let endpoint = Arc::new(endpoint);
        directory.lock().insert(name.clone(), endpoint.address());
        let hooks = Arc::new(Hooks {
            directory: Arc::clone(directory),
            notified: Watched::new(false),
            held: Mutex::default(),
        });
        let mut config = barrel_node::Config::default();
        config.overlay.active_size = Some(3);
        config.overlay.shuffle_period = Duration::from_secs(2);
        let mut settings = Settings {
            node: config,
            identity: Arc::clone(&plan.identity),
            name: name.clone(),
            incarnation: 1,
            addresses: vec![endpoint.address()],
            hidden: false,
            mode: None,
            tokens: None,
            trust: Arc::clone(&plan.trust),
            saved: None,
            disk: Err("none in this test".into()),
            seed: number as u64,
            dial_timeout: Duration::from_secs(10),
            unread_timeout: Duration::from_secs(30),
        };
        change(&mut settings);
        let gossip =
            Gossip::start(settings, Arc::downgrade(&endpoint), Arc::clone(&hooks) as _).unwrap();
        assert!(router.0.set(gossip).is_ok());
        Self {
            name,
            endpoint,
            router,
            hooks,
            seen: Vec::new(),
        }
    }

    fn gossip(&self) -> &Gossip {
        self.router.0.get().unwrap()
    }

    /// Runs a closure on the node thread and returns its result.
    fn call_node<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Node, Now) -> T + Send + 'static,
    ) -> T {
        let (sender, answer) = sync_channel(1);
        self.gossip()
            .call(move |node, now| sender.send(call(node, now)).unwrap())
            .unwrap();
        answer.recv_timeout(DEADLINE).unwrap()
    }

    /// Its id and its neighbours.
    fn view(&self) -> (NodeId, Vec<NodeId>) {
        self.call_node(|node, _| (node.overlay().me(), node.overlay().active().collect()))
    }

    fn join(&self, contact: &Self) {
        let seed = Bytes::from(contact.name.to_string());
        self.call_node(move |node, now| node.join(now, Contact::Seed(seed)));
    }

    /// Reads events until `wanted` returns `Some` for the events seen so far.
    #[track_caller]
    fn until<T>(&mut self, what: &str, wanted: impl Fn(&[Event]) -> Option<T>) -> T {
        loop {
            if let Some(found) = wanted(&self.seen) {
                return found;
            }
            let taken = self.gossip().take_events(100);
            if taken.is_empty() {
                self.hooks
                    .notified
                    .until(what, |notified| std::mem::take(notified).then_some(()));
            }
            self.seen.extend(
                taken
                    .into_iter()
                    .filter_map(|notification| match notification {
                        Notification::Event { event, .. } => Some(event),
                        _ => None,
                    }),
            );
        }
    }

    #[track_caller]
    fn until_event(&mut self, what: &str, wanted: impl Fn(&Event) -> bool) {
        self.until(what, |seen| seen.iter().any(&wanted).then_some(()));
    }

    /// The members that are up according to these events.
    fn members(seen: &[Event]) -> BTreeSet<Arc<str>> {
        let mut members = BTreeSet::new();
        for event in seen {
            match event {
                Event::NodeUp { name, .. } => drop(members.insert(Arc::clone(name))),
                Event::NodeDown { name, .. } => drop(members.remove(name)),
                _ => {}
            }
        }
        members
    }

    /// Waits until `others` members were up at the same time, even if some have gone since.
    #[track_caller]
    fn until_knew(&mut self, others: usize) {
        let what = format!("{} knew {others} others", self.name);
        self.until(&what, |seen| {
            let mut times = (1..=seen.len()).map(|count| Self::members(&seen[..count]));
            times.any(|known| known.len() == others).then_some(())
        });
    }

    #[track_caller]
    fn until_knows(&mut self, others: usize) {
        let what = format!("{} knows {others} others", self.name);
        self.until(&what, |seen| {
            (Self::members(seen).len() == others).then_some(())
        });
    }
}

fn cluster(count: usize, directory: &Addresses) -> Vec<Member> {
    let members: Vec<Member> = (0..count)
        .map(|number| Member::start(number, directory, |_| {}))
        .collect();
    for member in &members[1..] {
        member.join(&members[0]);
    }
    members
}

/// Whether each node reaches all others, over pairs that have each other as neighbours.
fn is_connected(views: &BTreeMap<NodeId, Vec<NodeId>>) -> bool {
    let mut open: Vec<_> = views.keys().take(1).collect();
    let mut reached = BTreeSet::new();
    while let Some(id) = open.pop() {
        if reached.insert(id) {
            open.extend(views[id].iter().filter(|other| views[other].contains(id)));
        }
    }
    reached.len() == views.len()
}

#[test]
fn twelve_nodes_with_three_neighbours_each_get_all_members_and_broadcasts() {
    let directory = Addresses::default();
    let mut members = cluster(12, &directory);
    for member in &mut members {
        member.until_knows(11);
    }
    // Views still change when all members are known, and a node that is evicted meanwhile misses a broadcast.
    let mut last = (BTreeMap::new(), std::time::Instant::now());
    poll_until("the views connect all nodes and are at rest", || {
        let views: BTreeMap<_, _> = members.iter().map(Member::view).collect();
        assert!(views.values().all(|view| view.len() <= 3), "{views:?}");
        if views != last.0 {
            last = (views, std::time::Instant::now());
        }
        (is_connected(&last.0) && last.1.elapsed() > Duration::from_secs(1)).then_some(())
    });
    members[5].call_node(|node, now| node.broadcast(now, Bytes::from_static(b"to all")).unwrap());
    members[7].call_node(|node, now| {
        node.register(now, b"service", b"seven").unwrap();
        node.commit(now);
    });
    for (number, member) in members.iter_mut().enumerate() {
        if number != 5 {
            member.until_event(
                "the broadcast",
                |event| matches!(event, Event::Broadcast { body, .. } if body == "to all"),
            );
        }
        if number != 7 {
            member.until_event(
                "the service",
                |event| matches!(event, Event::ServiceUp { pair, .. } if pair.key() == b"service"),
            );
        }
    }
}

/// No timer is due for an hour, so only the write itself can trigger the send.
#[test]
fn a_write_is_sent_without_waiting_for_a_timer() {
    let directory = Addresses::default();
    let hour = Duration::from_secs(3600);
    let [mut one, mut other] = [1, 2].map(|number| {
        Member::start(number, &directory, |settings| {
            settings.node.overlay.shuffle_period = hour;
            settings.node.members.probe_period = hour;
            settings.node.sync_period = hour;
        })
    });
    one.join(&other);
    one.until_knows(1);
    other.until_knows(1);
    for round in 0..10_u8 {
        one.call_node(move |node, now| node.register(now, b"service", &[round]).unwrap());
        other.until_event(
            "the service",
            |event| matches!(event, Event::ServiceUp { pair, .. } if pair.value() == [round]),
        );
    }
}

/// Each write is a separate request, as from a caller that waits for each reply.
#[test]
fn consecutive_writes_are_batched_into_few_messages() {
    let directory = Addresses::default();
    let hour = Duration::from_secs(3600);
    let [mut one, mut other] = [1, 2].map(|number| {
        Member::start(number, &directory, |settings| {
            settings.node.overlay.shuffle_period = hour;
            settings.node.members.probe_period = hour;
            settings.node.sync_period = hour;
            // No events are read during the writes.
            settings.unread_timeout = hour;
        })
    });
    one.join(&other);
    one.until_knows(1);
    other.until_knows(1);
    let broadcasts = |node: &mut Node, _| node.tree().stats().broadcasts;
    let (before, began) = (one.call_node(broadcasts), Instant::now());
    for round in 0..3000_u32 {
        one.call_node(move |node, now| {
            // Two changes of one name would be kept apart.
            let name = format!("service {round}");
            node.register(now, name.as_bytes(), &round.to_be_bytes())
                .unwrap();
        });
    }
    let last = 2999_u32.to_be_bytes();
    other.until_event(
        "the last value",
        |event| matches!(event, Event::ServiceUp { pair, .. } if pair.value() == last),
    );
    let messages = one.call_node(broadcasts) - before;
    // At most one commit per millisecond, and each further message holds at least ten writes.
    let took = began.elapsed().as_millis();
    assert!(
        u128::from(messages) <= took + 300,
        "{messages} messages in {took} ms"
    );
}

#[test]
fn two_that_dial_each_other_at_once_have_one_link() {
    let directory = Addresses::default();
    for _ in 0..20 {
        let mut one = Member::start(1, &directory, |_| {});
        let mut other = Member::start(2, &directory, |_| {});
        one.join(&other);
        other.join(&one);
        one.until_knows(1);
        other.until_knows(1);
        let neighbours = |member: &Member| member.view().1.len();
        poll_until("each has the other", || {
            ((neighbours(&one), neighbours(&other)) == (1, 1)).then_some(())
        });
    }
}

/// Two nodes without a link, the one with the smaller key first.
fn ordered_pair() -> [Member; 2] {
    let directory = Addresses::default();
    // Unread events would also close the links.
    let patient = |settings: &mut Settings| settings.unread_timeout = Duration::from_secs(3600);
    let mut pair = [1, 2].map(|number| Member::start(number, &directory, patient));
    pair.sort_by_key(|member| member.call_node(|node, _| node.record().claims().key));
    pair
}

fn stream(member: &Member, peer: &Member) -> Option<Link> {
    member.gossip().0.peers.lock().link_of(&peer.name)
}

#[test]
fn a_dial_uses_the_stream_that_the_endpoint_has_already_accepted() {
    // The stream reaches the node thread in the same batch of inputs as the join, or in the next.
    for inputs_between in [0, MAX_INPUTS] {
        for by_name in [true, false] {
            let [mut busy, mut other] = ordered_pair();
            other.join(&busy);
            busy.until_knows(1);
            other.until_event("the join", |event| matches!(event, Event::ContactJoined(_)));
            let lost_here = stream(&busy, &other).unwrap();
            let lost_there = stream(&other, &busy).unwrap();
            let busy_id = busy.view().0;
            let contact = if by_name {
                Contact::Seed(Bytes::from(other.name.to_string()))
            } else {
                Contact::Peer(other.view().0)
            };
            let (resume, resumed) = sync_channel(1);
            let join_late = move |node: &mut Node, now| {
                resumed.recv().unwrap();
                node.handle_link_down(now, lost_here, LinkDown::Failed);
                node.join(now, contact);
            };
            busy.gossip().call(join_late).unwrap();
            for _ in 0..inputs_between {
                busy.gossip().call(|_, _| ()).unwrap();
            }
            other.call_node(move |node, now| {
                node.handle_link_down(now, lost_there, LinkDown::Failed);
                node.join(now, Contact::Peer(busy_id));
            });
            poll_until("the new stream", || {
                stream(&other, &busy).filter(|link| *link != lost_there)
            });
            let accepted = stream(&busy, &other);
            resume.send(()).unwrap();
            // A second open would be complete after this exchange.
            other.seen.clear();
            other.join(&busy);
            other.until_event("the join", |event| matches!(event, Event::ContactJoined(_)));
            assert_eq!(stream(&busy, &other), accepted);
        }
    }
}

#[test]
fn a_stream_that_another_one_replaces_is_closed() {
    let [mut busy, other] = ordered_pair();
    *busy.hooks.held.lock() = Some(Vec::new());
    busy.join(&other);
    let lookup = poll_until("the lookup", || busy.hooks.held.lock().as_mut()?.pop());
    *busy.hooks.held.lock() = None;
    // As after the late failure of an earlier open, the node accepts a stream during its own open.
    busy.gossip().0.peers.lock().cancel_open(&other.name);
    other.join(&busy);
    poll_until("the first stream", || stream(&other, &busy));
    let first = stream(&busy, &other);
    busy.hooks.resolve(lookup);
    poll_until("the second stream", || {
        stream(&busy, &other).filter(|link| Some(*link) != first)
    });
    busy.until_knows(1);
    poll_until("one stream is left", || {
        let links = busy.endpoint.links();
        matches!(&links[..], [link] if link.streams == 1).then_some(())
    });
}

#[test]
fn a_stream_in_use_is_closed_when_an_abandoned_open_has_replaced_it() {
    // No timer closes the stream. The joiner has no gossip node, so the contact opens no new one.
    let patient = |settings: &mut Settings| settings.node.linger = 10 * DEADLINE;
    let contact = Member::start(1, &Addresses::default(), patient);
    let joiner = common::Node::start("joiner@127.0.0.1");
    let open = || {
        let (mut request, handle) = joiner.request(&contact.name, &[contact.endpoint.address()]);
        request.tag = TAG.to_vec();
        joiner.opening(request, handle).wait().unwrap().0
    };
    let used = open();
    let abandoned = open();
    abandoned.channel().reset(UNUSED);
    let end = std::iter::repeat_with(|| used.recv()).find_map(Result::err);
    assert_eq!(end, Some(StreamEnd::Finished));
}

#[test]
fn a_stream_that_opens_after_the_peers_own_has_ended_is_closed() {
    // The node with the larger key accepts a stream while its own open is pending.
    let [quick, mut slow] = ordered_pair();
    *slow.hooks.held.lock() = Some(Vec::new());
    slow.join(&quick);
    let lookup = poll_until("the lookup", || slow.hooks.held.lock().as_mut()?.pop());
    *slow.hooks.held.lock() = None;
    quick.join(&slow);
    slow.until_knows(1);
    quick.call_node(Node::leave);
    slow.call_node(Node::leave);
    let has_links = |count| (slow.call_node(|node, _| node.usage().links) == count).then_some(());
    poll_until("the first stream has ended", || has_links(0));
    slow.hooks.resolve(lookup);
    poll_until("the late stream is open", || has_links(1));
    poll_until("the late stream has ended", || has_links(0));
}

fn is_down(event: &Event, gone: &NodeName) -> bool {
    matches!(event, Event::NodeDown { name, left: false, .. } if **name == *gone.as_str())
}

#[test]
fn a_node_that_falls_silent_is_reported_by_all_others() {
    let directory = Addresses::default();
    let mut members = cluster(6, &directory);
    members.iter_mut().for_each(|member| member.until_knows(5));
    let dead = members.pop().unwrap();
    let name = dead.name.clone();
    drop(dead);
    for member in &mut members {
        member.until_event("the death", |event| is_down(event, &name));
        member.until_knows(4);
    }
}

#[test]
fn a_node_that_shuts_down_without_leaving_is_reported_too() {
    let directory = Addresses::default();
    let mut members = cluster(4, &directory);
    members.iter_mut().for_each(|member| member.until_knows(3));
    let dead = members.pop().unwrap();
    dead.endpoint.shut_down(Duration::from_millis(200));
    for member in &mut members {
        member.until_event("the end", |event| is_down(event, &dead.name));
    }
}

/// Three nodes, and a fourth that appears down because its events are no longer read.
fn three_and_a_stuck_one() -> (Vec<Member>, Member) {
    let directory = Addresses::default();
    let mut members: Vec<Member> = (0..4)
        .map(|number| {
            Member::start(number, &directory, |settings| {
                settings.unread_timeout = Duration::from_secs(if number == 3 { 4 } else { 600 });
            })
        })
        .collect();
    for member in &members[1..] {
        member.join(&members[0]);
    }
    // The fourth node reads its events until all have joined.
    members[3].until_knows(3);
    let stuck = members.pop().unwrap();
    members[0].call_node(|node, now| node.broadcast(now, Bytes::from_static(b"wait")).unwrap());
    for member in &mut members {
        member.until_knew(3);
        member.until_event("its absence", |event| is_down(event, &stuck.name));
        member.until_knows(2);
    }
    (members, stuck)
}

#[test]
fn a_node_appears_down_while_its_events_are_not_read() {
    let (mut members, mut stuck) = three_and_a_stuck_one();
    poll_until("the others are dead to it", || {
        let up = stuck.call_node(|node, _| node.members().up());
        (up == 1).then_some(())
    });
    stuck.until("it saw the others go down and come back", |seen| {
        let is_end = |event: &Event| matches!(event, Event::NodeDown { .. });
        let was_alone = seen.iter().any(is_end);
        (was_alone && Member::members(seen).len() == 3).then_some(())
    });
    for member in &mut members {
        member.until_knows(3);
    }
}

#[test]
fn a_node_that_leaves_while_suspended_does_not_rejoin() {
    let (_members, mut stuck) = three_and_a_stuck_one();
    stuck.call_node(|node, now| node.leave(now));
    stuck.until_event("the leave", |event| *event == Event::Left);
    assert!(stuck.call_node(|node, _| node.members().has_left()));
}

#[test]
fn both_ends_give_up_a_silent_link_before_its_idle_timeout() {
    let mut members = cluster(2, &Addresses::default());
    for member in &mut members {
        member.until_knows(1);
        member.endpoint.set_idle_timeout(DEADLINE * 10);
    }
    members[0]
        .endpoint
        .cut(CutPaths::All, [members[1].endpoint.address()]);
    for member in &members {
        poll_until("no stream is left on the link", || {
            let links = member.endpoint.links();
            links.iter().all(|link| link.streams == 0).then_some(())
        });
    }
}
