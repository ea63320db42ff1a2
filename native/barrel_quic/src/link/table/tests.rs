use super::*;
use crate::identity::name::HostName;
use crate::seam::Peer;
use proptest::prelude::*;

const OWN: u8 = 100;

fn key(n: u8) -> PublicKey {
    PublicKey([n; 32])
}

fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

fn peer(node: &str, key_byte: u8, incarnation: u64, dialled: bool) -> Peer {
    Peer {
        name: PeerName::Member(name(node)),
        key: key(key_byte),
        incarnation,
        address: ([127, 0, 0, 1], 1).into(),
        dialled,
        features: 0,
    }
}

fn client(host: &str, key_byte: u8) -> Peer {
    Peer {
        name: PeerName::Client(HostName::parse(host).unwrap()),
        ..peer("unused@h", key_byte, 1, false)
    }
}

fn table() -> LinkTable {
    LinkTable::new(key(OWN))
}

#[test]
fn a_first_link_is_preferred_until_it_is_drained_or_removed() {
    let mut table = table();
    let first = table.admit(&peer("b@h", 1, 1, true)).unwrap();
    assert_eq!((first.displaced.len(), first.loser), (0, None));
    assert_eq!(table.preferred(&name("b@h")), Some(first.id));
    assert_eq!(table.holder(&name("b@h")), Some(key(1)));
    assert_eq!(table.preferred(&name("c@h")), None);
    table.drain(first.id);
    assert_eq!(table.preferred(&name("b@h")), None);
    table.remove(first.id);
    assert_eq!(table.holder(&name("b@h")), None);
    assert!(table.links_of(&key(1)).is_empty());
}

#[test]
fn a_newer_incarnation_displaces_every_link_of_the_older() {
    let mut table = table();
    let one = table.admit(&peer("b@h", 1, 5, true)).unwrap().id;
    let two = table.admit(&peer("b@h", 1, 5, true)).unwrap().id;
    let new = table.admit(&peer("b@h", 1, 6, false)).unwrap();
    assert_eq!(new.displaced, [one, two]);
    assert_eq!(new.loser, None);
    assert_eq!(table.preferred(&name("b@h")), Some(new.id));
}

#[test]
fn an_older_incarnation_is_refused_as_long_as_the_newer_has_a_link() {
    let mut table = table();
    let new = table.admit(&peer("b@h", 1, 6, true)).unwrap().id;
    let old = peer("b@h", 1, 5, true);
    assert_eq!(table.admit(&old), Err(TableConflict::Stale { known: 6 }));
    table.drain(new);
    assert_eq!(table.admit(&old), Err(TableConflict::Stale { known: 6 }));
    table.remove(new);
    assert!(table.admit(&old).is_ok());
}

#[test]
fn of_two_simultaneous_dials_the_smaller_key_wins() {
    // This node has the larger key: the peer's dial stays, whichever came first.
    let (ours, theirs) = (
        peer("b@h", OWN - 1, 1, true),
        peer("b@h", OWN - 1, 1, false),
    );
    let mut one = table();
    let first = one.admit(&ours).unwrap().id;
    let second = one.admit(&theirs).unwrap();
    assert_eq!(second.loser, Some(first));
    assert_eq!(one.preferred(&name("b@h")), Some(second.id));
    let mut other = table();
    let first = other.admit(&theirs).unwrap().id;
    let second = other.admit(&ours).unwrap();
    assert_eq!(second.loser, Some(second.id));
    assert_eq!(other.preferred(&name("b@h")), Some(first));
}

#[test]
fn of_two_links_of_one_initiator_the_newer_wins() {
    for dialled in [true, false] {
        let mut table = table();
        let first = table.admit(&peer("b@h", 1, 1, dialled)).unwrap().id;
        let second = table.admit(&peer("b@h", 1, 1, dialled)).unwrap();
        assert_eq!(second.loser, Some(first));
        assert_eq!(table.preferred(&name("b@h")), Some(second.id));
    }
}

#[test]
fn a_draining_link_takes_no_part_in_a_tie() {
    let mut table = table();
    let first = table.admit(&peer("b@h", 1, 1, false)).unwrap().id;
    table.drain(first);
    // It would lose the tie.
    let second = table.admit(&peer("b@h", 1, 1, true)).unwrap();
    assert_eq!(second.loser, None);
    assert_eq!(table.preferred(&name("b@h")), Some(second.id));
}

#[test]
fn a_name_belongs_to_one_key_and_a_key_to_one_name() {
    let mut table = table();
    let first = table.admit(&peer("b@h", 1, 1, true)).unwrap().id;
    let held = TableConflict::NameHeld { by: key(1) };
    assert_eq!(table.admit(&peer("b@h", 2, 9, true)), Err(held));
    let by = PeerName::Member(name("b@h"));
    assert_eq!(
        table.admit(&peer("c@h", 1, 9, true)),
        Err(TableConflict::KeyHeld { by })
    );
    // The table did not change.
    assert_eq!(table.preferred(&name("b@h")), Some(first));
    assert_eq!(table.links_of(&key(1)), [first]);
    assert!(table.links_of(&key(2)).is_empty());
    table.remove(first);
    assert!(table.admit(&peer("b@h", 2, 1, true)).is_ok());
    assert!(table.admit(&peer("c@h", 1, 1, true)).is_ok());
}

#[test]
fn clients_claim_no_name_but_hold_their_key() {
    let mut table = table();
    let one = table.admit(&client("h", 1)).unwrap();
    let two = table.admit(&client("h", 2)).unwrap();
    assert_eq!((one.loser, two.loser), (None, None));
    let by = one_client_name();
    assert_eq!(
        table.admit(&peer("b@h", 1, 9, true)),
        Err(TableConflict::KeyHeld { by })
    );
    table.remove(one.id);
    assert_eq!(table.links_of(&key(2)), [two.id]);
}

/// Each shell of an operator is a client of its own, with a later incarnation.
#[test]
fn clients_share_a_key_with_each_other_but_not_with_a_member() {
    let mut table = table();
    let first = table.admit(&client("h", 1)).unwrap().id;
    for host in ["h", "other"] {
        let later = Peer {
            incarnation: 2,
            ..client(host, 1)
        };
        let admission = table.admit(&later).unwrap();
        assert_eq!((admission.displaced.len(), admission.loser), (0, None));
    }
    assert_eq!(table.links_of(&key(1)).first(), Some(&first));
    assert!(matches!(
        table.admit(&peer("b@h", 1, 3, false)),
        Err(TableConflict::KeyHeld { .. })
    ));
}

fn one_client_name() -> PeerName {
    PeerName::Client(HostName::parse("h").unwrap())
}

#[test]
fn a_reused_slot_has_a_new_generation_and_ignores_old_ids() {
    let mut table = table();
    let old = table.admit(&peer("b@h", 1, 1, true)).unwrap().id;
    table.remove(old);
    let new = table.admit(&peer("c@h", 2, 1, true)).unwrap().id;
    assert_eq!(new.index, old.index);
    assert_ne!(new, old);
    table.drain(old);
    table.remove(old);
    assert_eq!(table.preferred(&name("c@h")), Some(new));
}

#[test]
fn a_peer_with_too_many_links_loses_its_oldest() {
    let mut table = table();
    let mut ids = Vec::new();
    for n in 0..MAX_PER_PEER * 2 {
        let admission = table.admit(&peer("b@h", 1, 1, false)).unwrap();
        if n < MAX_PER_PEER {
            assert!(admission.displaced.is_empty());
        } else {
            assert_eq!(admission.displaced, [ids[n - MAX_PER_PEER]]);
            // The hub removes a link when its connection has closed.
            table.remove(admission.displaced[0]);
        }
        ids.push(admission.id);
    }
    assert_eq!(table.links_of(&key(1)).len(), MAX_PER_PEER);
}

/// A change of the table.
#[derive(Clone, Debug)]
enum Step {
    Admit {
        node: u8,
        key: u8,
        incarnation: u64,
        dialled: bool,
    },
    Drain(usize),
    Remove(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..3u8, 0..3u8, 0..3u64, any::<bool>()).prop_map(
            |(node, key, incarnation, dialled)| Step::Admit { node, key, incarnation, dialled }
        ),
        1 => (0..20usize).prop_map(Step::Drain),
        2 => (0..20usize).prop_map(Step::Remove),
    ]
}

proptest! {
    /// Both ends see the same dials. Each initiator's dials keep their order, but the network
    /// interleaves them differently.
    #[test]
    fn both_ends_of_a_tie_keep_the_same_link(
        initiators in prop::collection::vec(any::<bool>(), 1..8),
        mix in prop::collection::vec(any::<bool>(), 8),
    ) {
        // The numbers of each side's dials, in starting order.
        let by_a: Vec<usize> = (0..initiators.len()).filter(|n| initiators[*n]).collect();
        let by_b: Vec<usize> = (0..initiators.len()).filter(|n| !initiators[*n]).collect();
        let mut mixed = Vec::new();
        let (mut left_a, mut left_b) = (by_a.iter(), by_b.iter());
        for first in mix.iter().cycle().take(initiators.len()) {
            mixed.extend(if *first {
                left_a.next().or_else(|| left_b.next())
            } else {
                left_b.next().or_else(|| left_a.next())
            });
        }
        let in_order: Vec<usize> = (0..initiators.len()).collect();
        let kept = |own: u8, other: u8, node: &str, own_dials: bool, order: &[usize]| {
            let mut table = LinkTable::new(key(own));
            let mut dial_of = BTreeMap::new();
            for dial in order {
                let dialled = initiators[*dial] == own_dials;
                let admission = table.admit(&peer(node, other, 1, dialled)).unwrap();
                dial_of.insert(admission.id, *dial);
            }
            dial_of[&table.preferred(&name(node)).unwrap()]
        };
        let at_a = kept(1, 2, "b@h", true, &in_order);
        let at_b = kept(2, 1, "a@h", false, &mixed);
        prop_assert_eq!(at_a, at_b);
        // The smaller key is a's.
        prop_assert_eq!(at_a, *by_a.last().or(by_b.last()).unwrap());
    }

    #[test]
    fn the_rules_hold_after_any_sequence_of_changes(steps in prop::collection::vec(step(), 0..60)) {
        let mut table = table();
        // Every link admitted: whether it lives, and its peer.
        let mut all: Vec<(LinkId, bool, Peer)> = Vec::new();
        for step in steps {
            match step {
                Step::Admit { node, key: key_byte, incarnation, dialled } => {
                    let peer = peer(&format!("n{node}@h"), key_byte, incarnation, dialled);
                    let rivals: Vec<_> = all.iter().filter(|(_, alive, _)| *alive).collect();
                    match table.admit(&peer) {
                        Ok(admission) => {
                            prop_assert!(all.iter().all(|(id, ..)| *id != admission.id));
                            for (id, _, old) in &rivals {
                                if old.key == peer.key {
                                    let older = old.incarnation < peer.incarnation;
                                    prop_assert_eq!(admission.displaced.contains(id), older);
                                }
                            }
                            all.push((admission.id, true, peer));
                        }
                        Err(TableConflict::Stale { known }) => prop_assert!(rivals.iter().any(
                            |(_, _, old)| old.key == peer.key && old.incarnation == known && known > incarnation
                        )),
                        Err(TableConflict::NameHeld { by }) => prop_assert!(
                            by != peer.key && rivals.iter().any(|(_, _, old)| old.key == by && old.name == peer.name)
                        ),
                        Err(TableConflict::KeyHeld { by }) => prop_assert!(
                            by != peer.name && rivals.iter().any(|(_, _, old)| old.name == by && old.key == peer.key)
                        ),
                    }
                }
                Step::Drain(n) => {
                    if let Some((id, ..)) = all.get(n) {
                        table.drain(*id);
                    }
                }
                Step::Remove(n) => {
                    if let Some((id, alive, _)) = all.get_mut(n) {
                        table.remove(*id);
                        *alive = false;
                    }
                }
            }
            for n in 0..3 {
                let links = table.links_of(&key(n));
                let used = links.iter().filter(|id| table.entry(**id).is_some_and(|e| !e.draining));
                prop_assert!(used.count() <= 1, "one link of a peer takes new streams");
                let alive = all.iter().filter(|(_, alive, peer)| *alive && peer.key == key(n));
                prop_assert_eq!(links.len(), alive.count());
            }
        }
    }
}
