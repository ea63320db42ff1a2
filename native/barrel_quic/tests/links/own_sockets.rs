//! Busy links get a socket of their own, and give it back.

use std::sync::mpsc::channel;
use std::time::Duration;

use crate::common::{DEADLINE, Node, PacketStream, Plan, noise, poll_until};
use barrel_quic::endpoint::OwnSocketRule;
use barrel_quic::stream::{Demand, Watch};

fn start(name: &str, own_sockets: OwnSocketRule) -> Node {
    let plan = Plan {
        own_sockets,
        ..Plan::member(&format!("{name}@127.0.0.1"))
    };
    plan.start()
}

#[track_caller]
fn transfer((from, to): &(PacketStream, PacketStream)) {
    let packet = noise(1, 500_000);
    from.send(&packet);
    assert!(to.recv().unwrap() == packet);
}

#[track_caller]
fn transfer_until(pair: &(PacketStream, PacketStream), node: &Node, sockets: usize) {
    poll_until("the own sockets", || {
        transfer(pair);
        (node.endpoint.own_sockets() == sockets).then_some(())
    });
}

#[track_caller]
fn await_sockets(node: &Node, sockets: usize) {
    poll_until("the own sockets", || {
        (node.endpoint.own_sockets() == sockets).then_some(())
    });
}

#[test]
fn a_link_has_its_socket_only_while_it_is_busy_and_keeps_its_addresses() {
    let [a, b, idle] = ["a", "b", "idle"].map(|name| start(name, OwnSocketRule::Busy));
    let (pair, _unused) = (a.pair(&b), a.pair(&idle));
    transfer_until(&pair, &a, 1);
    transfer_until(&pair, &b, 1);
    assert_eq!(idle.endpoint.own_sockets(), 0);
    assert_eq!(b.endpoint.links()[0].remote, a.address());
    await_sockets(&a, 0);
    await_sockets(&b, 0);
    transfer_until(&pair, &b, 1);
}

#[test]
fn a_socket_closes_with_its_path_and_with_its_link() {
    let [a, b] = ["a", "b"].map(|name| start(name, OwnSocketRule::Always));
    let pair = a.pair(&b);
    transfer_until(&pair, &a, 1);
    let (done, result) = channel();
    let report = move |moved| done.send(moved).unwrap();
    a.endpoint.migrate(b.name(), None, DEADLINE, report);
    result.recv().unwrap().unwrap();
    transfer_until(&pair, &a, 0);
    transfer_until(&pair, &b, 1);
    a.endpoint.shut_down(DEADLINE);
    await_sockets(&b, 0);
}

#[test]
fn a_node_with_busy_links_can_restart_on_its_port_at_once() {
    // No other test has this address, so none takes the port in between.
    let mut plan = Plan {
        ip: Some([127, 0, 7, 2].into()),
        own_sockets: OwnSocketRule::Always,
        ..Plan::member("a@127.0.0.1")
    };
    let peers = ["b", "c", "d"].map(|name| start(name, OwnSocketRule::Never));
    for _ in 0..3 {
        let a = plan.start();
        plan.port = a.endpoint.address().port();
        plan.incarnation += 1;
        let pairs = peers.each_ref().map(|peer| a.pair(peer));
        std::thread::scope(|scope| {
            for pair in &pairs {
                scope.spawn(|| transfer_until(pair, &a, 3));
            }
        });
        assert!(peers.iter().all(|peer| peer.endpoint.own_sockets() == 0));
        a.endpoint.shut_down(DEADLINE);
    }
}

fn watch(handle: &PacketStream) -> Watch {
    let (stream, mut demand) = (handle.channel().stream().unwrap(), Demand::default());
    stream.set_direct();
    poll_until("a watch", || stream.request_watch(&mut demand, || ())).0
}

/// A watch also ends when its holder misses a keep-alive, which happens in some rounds.
#[test]
fn two_links_keep_their_watches_beside_the_bulk_of_a_third() {
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| {
        let plan = Plan {
            own_sockets: OwnSocketRule::Always,
            keep_alive: Duration::from_secs(3),
            ..Plan::member(&format!("{name}@127.0.0.1"))
        };
        plan.start()
    });
    let [first, second, bulk] = [&b, &c, &d].map(|peer| peer.pair(&a));
    await_sockets(&a, 3);
    poll_until("both watches outlast a transfer", || {
        let watches = [watch(&first.1), watch(&second.1)];
        transfer(&bulk);
        watches.iter().all(|watch| watch.renew(true)).then_some(())
    });
}
