//! The gossip node over real links: endpoints on loopback, in one process.
#![allow(clippy::unwrap_used)]

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use barrel_node::{Contact, Event, Node, NodeId, Now};
use barrel_quic::endpoint::Endpoint;
use barrel_quic::gossip::{self, Above, Gossip, Settings, Told, Way, WayRequest};
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{LinkEnd, LinkId, Peer, SecretRequest, StreamEvents, Upper};
use barrel_quic::stream::Stream;
use bytes::Bytes;
use common::{DEADLINE, Plan, SECRET, Watched, secrets, settled};
use parking_lot::Mutex;

/// Where everybody is: what discovery knows.
type Book = Arc<Mutex<BTreeMap<NodeName, SocketAddr>>>;

/// What the endpoint of a member tells.
struct Ears(OnceLock<Gossip>);

impl Upper for Ears {
    fn secret(&self, request: SecretRequest) {
        let _ = request.answer.send(secrets(&[SECRET]));
    }

    fn incoming(&self, peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        (tag == gossip::TAG).then(|| self.0.get()?.incoming(peer, stream))?
    }

    fn up(&self, _link: LinkId, _peer: &Peer) {}

    fn down(&self, _link: LinkId, _peer: &Peer, _end: &LinkEnd) {}

    fn failed(&self, reason: &str) {
        panic!("an endpoint failed: {reason}");
    }
}

/// What its gossip asks and tells.
struct Desk {
    book: Book,
    rung: Watched<bool>,
}

impl Above for Desk {
    fn way(&self, request: WayRequest) {
        let addresses = self.book.lock().get(&request.name).copied();
        let _ = request.answer.send(Way {
            addresses: addresses.into_iter().collect(),
            secret: SECRET.to_vec(),
        });
    }

    fn bell(&self) {
        self.rung.update(|rung| *rung = true);
    }
}

/// One node.
struct Member {
    name: NodeName,
    endpoint: Arc<Endpoint>,
    ears: Arc<Ears>,
    desk: Arc<Desk>,
    seen: Vec<Event>,
}

impl Member {
    fn start(number: usize, book: &Book, change: impl FnOnce(&mut Settings)) -> Self {
        let plan = Plan::member(&format!("n{number}@127.0.0.1"));
        let name = plan.name.member().unwrap().clone();
        let ears = Arc::new(Ears(OnceLock::new()));
        let endpoint = Endpoint::start(plan.config(), Arc::clone(&ears) as _)
            .unwrap_or_else(|e| panic!("{e}"));
        let endpoint = Arc::new(endpoint);
        book.lock().insert(name.clone(), endpoint.address());
        let desk = Arc::new(Desk {
            book: Arc::clone(book),
            rung: Watched::new(false),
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
            trust: Arc::clone(&plan.trust),
            saved: None,
            disk: Err("none in this test".into()),
            seed: number as u64,
            dial_timeout: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(30),
        };
        change(&mut settings);
        let gossip =
            Gossip::start(settings, Arc::downgrade(&endpoint), Arc::clone(&desk) as _).unwrap();
        assert!(ears.0.set(gossip).is_ok());
        Self {
            name,
            endpoint,
            ears,
            desk,
            seen: Vec::new(),
        }
    }

    fn gossip(&self) -> &Gossip {
        self.ears.0.get().unwrap()
    }

    /// Asks its node something.
    fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Node, Now) -> T + Send + 'static,
    ) -> T {
        let (tell, answer) = sync_channel(1);
        self.gossip()
            .ask(move |node, now| tell.send(question(node, now)).unwrap())
            .unwrap();
        answer.recv_timeout(DEADLINE).unwrap()
    }

    /// Its id and its neighbours.
    fn view(&self) -> (NodeId, Vec<NodeId>) {
        self.ask(|node, _| (node.overlay().me(), node.overlay().active().collect()))
    }

    fn join(&self, contact: &Self) {
        let seed = Bytes::from(contact.name.to_string());
        self.ask(move |node, now| node.join(now, Contact::Seed(seed)));
    }

    /// Takes events until one is of the kind that is waited for.
    #[track_caller]
    fn until<T>(&mut self, what: &str, wanted: impl Fn(&[Event]) -> Option<T>) -> T {
        loop {
            if let Some(found) = wanted(&self.seen) {
                return found;
            }
            let taken = self.gossip().take(100);
            if taken.is_empty() {
                self.desk
                    .rung
                    .until(what, |rung| std::mem::take(rung).then_some(()));
            }
            self.seen
                .extend(taken.into_iter().filter_map(|told| match told {
                    Told::Event { event, .. } => Some(event),
                    _ => None,
                }));
        }
    }

    #[track_caller]
    fn until_told(&mut self, what: &str, wanted: impl Fn(&Event) -> bool) {
        self.until(what, |seen| seen.iter().any(&wanted).then_some(()));
    }

    /// The names of the members that it was told of and not told to be gone.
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

    /// The same, and it may have forgotten some since.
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

fn cluster(count: usize, book: &Book) -> Vec<Member> {
    let members: Vec<Member> = (0..count)
        .map(|number| Member::start(number, book, |_| {}))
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
fn twelve_nodes_with_three_neighbours_each_know_all_and_hear_all() {
    let book = Book::default();
    let mut members = cluster(12, &book);
    for member in &mut members {
        member.until_knows(11);
    }
    // Views still change when all members are known, and an evicted node may be alone for a moment.
    settled("the views connect all nodes", || {
        let views: BTreeMap<_, _> = members.iter().map(Member::view).collect();
        assert!(views.values().all(|view| view.len() <= 3), "{views:?}");
        is_connected(&views).then_some(())
    });
    members[5].ask(|node, now| node.broadcast(now, Bytes::from_static(b"to all")).unwrap());
    members[7].ask(|node, now| {
        node.register(now, b"service", b"seven").unwrap();
        node.commit(now);
    });
    for (number, member) in members.iter_mut().enumerate() {
        if number != 5 {
            member.until_told(
                "the broadcast",
                |event| matches!(event, Event::Broadcast { body, .. } if body == "to all"),
            );
        }
        member.until_told(
            "the service",
            |event| matches!(event, Event::ServiceUp { pair, .. } if pair.key() == b"service"),
        );
    }
}

/// Nothing is due for hours, so nothing but the write itself can send it.
#[test]
fn what_is_written_waits_for_no_timer() {
    let book = Book::default();
    let hour = Duration::from_secs(3600);
    let [mut one, mut other] = [1, 2].map(|number| {
        Member::start(number, &book, |settings| {
            settings.node.overlay.shuffle_period = hour;
            settings.node.members.probe_period = hour;
            settings.node.compare_period = hour;
        })
    });
    one.join(&other);
    one.until_knows(1);
    other.until_knows(1);
    for round in 0..10_u8 {
        one.ask(move |node, now| node.register(now, b"service", &[round]).unwrap());
        other.until_told(
            "the service",
            |event| matches!(event, Event::ServiceUp { pair, .. } if pair.value() == [round]),
        );
    }
}

/// Each in a turn of its own: so writes who waits for each answer.
#[test]
fn what_is_written_in_a_row_goes_out_in_few_messages() {
    let book = Book::default();
    let hour = Duration::from_secs(3600);
    let [mut one, mut other] = [1, 2].map(|number| {
        Member::start(number, &book, |settings| {
            settings.node.overlay.shuffle_period = hour;
            settings.node.members.probe_period = hour;
            settings.node.compare_period = hour;
        })
    });
    one.join(&other);
    one.until_knows(1);
    other.until_knows(1);
    let broadcasts = |node: &mut Node, _| node.tree().stats().broadcasts;
    let (before, began) = (one.ask(broadcasts), Instant::now());
    for round in 0..3000_u32 {
        one.ask(move |node, now| {
            node.register(now, b"service", &round.to_be_bytes())
                .unwrap();
        });
    }
    let last = 2999_u32.to_be_bytes();
    other.until_told(
        "the last value",
        |event| matches!(event, Event::ServiceUp { pair, .. } if pair.value() == last),
    );
    let messages = one.ask(broadcasts) - before;
    // one at once, then what a millisecond wrote, in messages that each hold ten at least
    let took = began.elapsed().as_millis();
    assert!(
        u128::from(messages) <= took + 300,
        "{messages} messages in {took} ms"
    );
}

#[test]
fn two_that_dial_each_other_at_once_have_one_link() {
    let book = Book::default();
    for _ in 0..20 {
        let mut one = Member::start(1, &book, |_| {});
        let mut other = Member::start(2, &book, |_| {});
        one.join(&other);
        other.join(&one);
        one.until_knows(1);
        other.until_knows(1);
        let neighbours = |member: &Member| member.view().1.len();
        settled("each has the other", || {
            ((neighbours(&one), neighbours(&other)) == (1, 1)).then_some(())
        });
    }
}

fn is_down(event: &Event, gone: &NodeName) -> bool {
    matches!(event, Event::NodeDown { name, left: false, .. } if **name == *gone.as_str())
}

#[test]
fn a_node_that_falls_silent_is_reported_by_all_others() {
    let book = Book::default();
    let mut members = cluster(6, &book);
    members.iter_mut().for_each(|member| member.until_knows(5));
    let dead = members.pop().unwrap();
    let name = dead.name.clone();
    drop(dead);
    for member in &mut members {
        member.until_told("the death", |event| is_down(event, &name));
        member.until_knows(4);
    }
}

#[test]
fn a_node_that_shuts_down_without_leaving_is_reported_too() {
    let book = Book::default();
    let mut members = cluster(4, &book);
    members.iter_mut().for_each(|member| member.until_knows(3));
    let dead = members.pop().unwrap();
    dead.endpoint.shut_down(Duration::from_millis(200));
    for member in &mut members {
        member.until_told("the end", |event| is_down(event, &dead.name));
    }
}

/// Three nodes and one whose events nobody takes any more, and who looks dead for that.
fn three_and_a_stuck_one() -> (Vec<Member>, Member) {
    let book = Book::default();
    let mut members: Vec<Member> = (0..4)
        .map(|number| {
            Member::start(number, &book, |settings| {
                settings.drain_timeout = Duration::from_secs(if number == 3 { 4 } else { 600 });
            })
        })
        .collect();
    for member in &members[1..] {
        member.join(&members[0]);
    }
    // it takes its events as long as the others meet it
    members[3].until_knows(3);
    let stuck = members.pop().unwrap();
    members[0].ask(|node, now| node.broadcast(now, Bytes::from_static(b"wait")).unwrap());
    for member in &mut members {
        member.until_knew(3);
        member.until_told("its absence", |event| is_down(event, &stuck.name));
        member.until_knows(2);
    }
    (members, stuck)
}

#[test]
fn a_node_whose_events_nobody_takes_looks_dead_until_somebody_does() {
    let (mut members, mut stuck) = three_and_a_stuck_one();
    settled("the others are dead to it", || {
        let up = stuck.ask(|node, _| node.members().up());
        (up == 1).then_some(())
    });
    stuck.until("it was told so, and that they are back", |seen| {
        let is_end = |event: &Event| matches!(event, Event::NodeDown { .. });
        let was_alone = seen.iter().any(is_end);
        (was_alone && Member::members(seen).len() == 3).then_some(())
    });
    for member in &mut members {
        member.until_knows(3);
    }
}

#[test]
fn who_leaves_while_nobody_takes_its_events_has_left() {
    let (_members, mut stuck) = three_and_a_stuck_one();
    stuck.ask(|node, now| node.leave(now));
    stuck.until_told("the good-bye", |event| *event == Event::Left);
    assert!(stuck.ask(|node, _| node.members().has_left()));
}
