//! Links between nodes with tokens, and peers whose token must not admit them.

use std::time::SystemTime;

use barrel_quic::identity::hello::{Hello, Role, TokenClaim};
use barrel_quic::identity::name::PeerName;
use barrel_quic::identity::token::{Affiliation, Chain, KeyId, Revocation, Token};
use barrel_quic::identity::trust::Mode;
use barrel_quic::identity::{Identity, certs, tls};
use barrel_quic::seam::{Code, LinkEnd, OpenError};

use crate::common::attack::{Forged, close_code, framed, in_time, read_framed};
use crate::common::tokens::{Issuer, token_trust};
use crate::common::{Event, Node, Plan, Raw, node, poll_until, trust};

/// The name of the peer that is run by hand.
const PEER: &str = "peer@127.0.0.1";

/// A peer that negotiates the hello with a token.
struct Holder {
    raw: Raw,
    identity: Identity,
    incarnation: u64,
}

impl Holder {
    fn new() -> Self {
        let mut raw = Raw::new();
        let material = certs::ephemeral(SystemTime::now()).unwrap();
        let crypto = tls::client_crypto(&material, tls::WITH_TOKEN).unwrap();
        (raw.endpoint).set_default_client_config(quinn::ClientConfig::new(crypto));
        let identity = Identity::generate().unwrap();
        Self {
            raw,
            identity,
            incarnation: 1,
        }
    }

    fn claim(&self, token: &Token) -> TokenClaim {
        TokenClaim {
            authority: KeyId::of(token.authority()),
            revocations: [0; 16],
            affiliation: Affiliation::Unnamed,
            chain: Chain::sign(token, &node(PEER).into(), &self.identity.public()).encode(),
        }
    }

    fn hello(&self, conn: &quinn::Connection, role: Role, claim: &TokenClaim) -> Vec<u8> {
        let hello = Hello {
            features: 0,
            role,
            exporter: tls::exporter(conn).unwrap(),
            incarnation: self.incarnation,
            name: node(PEER).into(),
            expected: None,
        };
        hello.seal_with_token(&self.identity, claim)
    }

    /// The code with which `to` refuses this claim.
    fn refusal(&self, to: &Node, claim: &TokenClaim) -> Code {
        let conn = self.raw.connect(to.address()).unwrap();
        let hello = self.hello(&conn, Role::Initiator, claim);
        Code::from_wire(self.raw.send_hello(&conn, &hello).unwrap_err())
    }

    /// Makes a link, which lasts as long as the result.
    fn link(&self, to: &Node, token: &Token) -> (quinn::SendStream, quinn::RecvStream) {
        let conn = self.raw.connect(to.address()).unwrap();
        let hello = self.hello(&conn, Role::Initiator, &self.claim(token));
        in_time(&self.raw, async {
            let (mut send, mut recv) = conn.open_bi().await.unwrap();
            send.write_all(&framed(&hello)).await.unwrap();
            read_framed(&mut recv).await.expect("the hello is accepted");
            (send, recv)
        })
    }

    /// Makes a link, sends these control messages, and returns the code with which `to` ends it.
    fn send_control(&self, to: &Node, token: &Token, messages: &[u8]) -> Code {
        let conn = self.raw.connect(to.address()).unwrap();
        let hello = self.hello(&conn, Role::Initiator, &self.claim(token));
        let end = in_time(&self.raw, async {
            let (mut send, mut recv) = conn.open_bi().await.unwrap();
            send.write_all(&framed(&hello)).await.unwrap();
            if read_framed(&mut recv).await.is_some() {
                // The link may end before the last message.
                let _ = send.write_all(messages).await;
            }
            conn.closed().await
        });
        Code::from_wire(close_code(&end).unwrap())
    }
}

fn revoked_message(revocation: &Revocation) -> Vec<u8> {
    [&[4, 0, 0, 0, 0, 0, 0, 0, 0][..], &revocation.encode()].concat()
}

fn wait_revoked(node: &Node, token: &Token) {
    poll_until("the revocation arrives", || {
        let revoked = node.plan.tokens().status().revoked;
        revoked.contains(&token.grant().id()).then_some(())
    });
}

#[test]
fn a_token_admits_without_the_secret_and_without_pins() {
    let token = Issuer::new().token();
    let start = |name: &str| {
        let plan = Plan {
            secret: format!("the secret of {name}").into(),
            trust: trust(Mode::Strict),
            ..Plan::with_token(name, &token)
        };
        plan.start()
    };
    let (a, b) = (start("a@h"), start("b@h"));
    let (near, far) = a.pair(&b);
    near.send(b"hello");
    assert_eq!(far.recv().unwrap(), b"hello");
    for node in [a, b] {
        assert!(node.plan.trust.list().unwrap().trusted.is_empty());
    }
}

/// The claims that no node admits, each with its code.
fn bad_claims(issuer: &Issuer, holder: &Holder, victim: &Node) -> Vec<(TokenClaim, Code)> {
    let valid = holder.claim(&issuer.token());
    let with_chain = |chain: Vec<u8>| TokenClaim {
        chain,
        ..valid.clone()
    };
    let foreign = holder.claim(&Issuer::new().token());
    let expired = holder.claim(&issuer.expired_token());
    // The expiry follows the version, the key, the flags and the time of creation.
    let mut extended = expired.chain.clone();
    extended[42..50].fill(0);
    let revoked = issuer.token();
    victim
        .plan
        .tokens()
        .apply(&issuer.revoke(&revoked))
        .unwrap();
    let for_web = issuer.token_with(|request| request.pattern = Some("web-*@*".into()));
    let for_clients = issuer.token_with(|request| request.client = true);
    vec![
        (with_chain(foreign.chain.clone()), Code::BadToken),
        (with_chain(extended), Code::BadToken),
        (with_chain(valid.chain[..100].to_vec()), Code::BadToken),
        (with_chain(Vec::new()), Code::BadToken),
        // Every peer sees the chain of a node, and cannot use it with its own key.
        (Holder::new().claim(&issuer.token()), Code::BadToken),
        (foreign, Code::OtherAuthority),
        (expired, Code::TokenExpired),
        (holder.claim(&revoked), Code::TokenRevoked),
        (holder.claim(&for_web), Code::TokenName),
        (holder.claim(&for_clients), Code::ClientToken),
    ]
}

#[test]
fn an_initiator_with_a_bad_token_is_refused_with_the_cause() {
    let (issuer, holder) = (Issuer::new(), Holder::new());
    for is_moving in [false, true] {
        let mut plan = Plan::member("victim@h");
        plan.tokens = Some(token_trust(&plan.name, &issuer.token(), is_moving));
        let victim = plan.start();
        for (claim, code) in bad_claims(&issuer, &holder, &victim) {
            assert_eq!(holder.refusal(&victim, &claim), code);
        }
        assert_eq!(victim.events(), []);
        assert_eq!(victim.endpoint.handshakes()["bad_token"], 5);
    }
}

#[test]
fn an_acceptor_with_a_bad_token_is_refused_with_the_cause() {
    let (issuer, holder) = (Issuer::new(), Holder::new());
    let victim = Plan::with_token("victim@h", &issuer.token()).start();
    let listener = holder.raw.listen();
    let material = certs::ephemeral(SystemTime::now()).unwrap();
    let crypto = tls::server_crypto(&material, tls::WITH_TOKEN).unwrap();
    listener.set_server_config(Some(quinn::ServerConfig::with_crypto(crypto)));
    for (claim, code) in bad_claims(&issuer, &holder, &victim) {
        let (request, handle) = victim.request(&node(PEER), &[listener.local_addr().unwrap()]);
        let opening = victim.opening(request, handle);
        in_time(&holder.raw, async {
            let conn = listener.accept().await.unwrap().await.unwrap();
            let (mut send, mut recv) = conn.accept_bi().await.unwrap();
            read_framed(&mut recv).await.unwrap();
            let answer = holder.hello(&conn, Role::Acceptor, &claim);
            send.write_all(&framed(&answer)).await.unwrap();
            conn.closed().await;
        });
        assert_eq!(opening.wait().err(), Some(OpenError::RefusedHere(code)));
    }
    assert_eq!(victim.events(), []);
}

#[test]
fn a_refusal_after_the_hellos_is_reported_like_one_before_them() {
    let (token, holder) = (Issuer::new().token(), Holder::new());
    let victim = Plan::with_token("victim@h", &token).start();
    let listener = holder.raw.listen();
    let material = certs::ephemeral(SystemTime::now()).unwrap();
    let crypto = tls::server_crypto(&material, tls::WITH_TOKEN).unwrap();
    listener.set_server_config(Some(quinn::ServerConfig::with_crypto(crypto)));
    let refusals = [Code::TokenRevoked, Code::ChangedKey, Code::Distrusted];
    let failure = OpenError::Link(LinkEnd::PeerClosed(Code::Internal));
    let expected = refusals.map(|code| (code, OpenError::RefusedByPeer(code)));
    for (code, error) in expected.into_iter().chain([(Code::Internal, failure)]) {
        let (request, handle) = victim.request(&node(PEER), &[listener.local_addr().unwrap()]);
        let opening = victim.opening(request, handle);
        in_time(&holder.raw, async {
            let conn = listener.accept().await.unwrap().await.unwrap();
            let (mut send, mut recv) = conn.accept_bi().await.unwrap();
            read_framed(&mut recv).await.unwrap();
            let answer = holder.hello(&conn, Role::Acceptor, &holder.claim(&token));
            send.write_all(&framed(&answer)).await.unwrap();
            let _opened = conn.accept_bi().await.unwrap();
            conn.close(code.to_wire().try_into().unwrap(), b"");
        });
        assert_eq!(opening.wait().err(), Some(error));
        victim.wait_links(0);
    }
}

#[test]
fn a_hello_with_a_token_is_bound_to_its_connection() {
    let (token, holder) = (Issuer::new().token(), Holder::new());
    let victim = Plan::with_token("victim@h", &token).start();
    let [one, other] = [(); 2].map(|()| holder.raw.connect(victim.address()).unwrap());
    let hello = holder.hello(&one, Role::Initiator, &holder.claim(&token));
    let replayed = holder.raw.send_hello(&other, &hello);
    assert_eq!(replayed, Err(Code::Refused.to_wire()));
    assert!(holder.raw.send_hello(&one, &hello).is_ok());
}

/// The peer has the secret, as the holder of a revoked token has the cookie.
#[test]
fn the_older_hello_is_neither_accepted_nor_sent() {
    let victim = Plan::with_token("victim@h", &Issuer::new().token()).start();
    let holder = Holder::new();
    for raw in [&Raw::new(), &holder.raw] {
        let conn = raw.connect(victim.address()).unwrap();
        let hello = Forged::initiator(&conn, PEER, &victim).proven(&holder.identity);
        assert_eq!(raw.send_hello(&conn, &hello), Err(Code::NoToken.to_wire()));
    }
    let listener = holder.raw.listen();
    let (request, handle) = victim.request(&node(PEER), &[listener.local_addr().unwrap()]);
    let opening = victim.opening(request, handle);
    in_time(&holder.raw, async {
        // The close may overtake the end of the handshake.
        if let Ok(conn) = listener.accept().await.unwrap().await {
            assert!(conn.accept_bi().await.is_err(), "no hello is sent");
        }
    });
    let refused = Some(OpenError::RefusedHere(Code::NoToken));
    assert_eq!(opening.wait().err(), refused);
    assert_eq!(victim.events(), []);
}

#[test]
fn a_client_token_admits_a_client_of_any_host() {
    let issuer = Issuer::new();
    let member = Plan::with_token("a@h", &issuer.token()).start();
    let token = issuer.token_with(|request| request.client = true);
    let mut plan = Plan::client("laptop");
    plan.tokens = Some(token_trust(&plan.name, &token, false));
    let _streams = plan.start().pair(&member);
    assert!(matches!(member.up().1.name, PeerName::Client(_)));
}

#[test]
fn a_revocation_floods_the_links_and_ends_those_of_its_token() {
    let issuer = Issuer::new();
    let (kept, leaked) = (issuer.token(), issuer.token());
    let [a, b, c, away] =
        ["a@h", "b@h", "c@h", "away@h"].map(|name| Plan::with_token(name, &kept).start());
    let thief = Plan::with_token("thief@h", &leaked).start();
    let _streams = [a.pair(&b), c.pair(&b), thief.pair(&c)];
    a.plan.tokens().apply(&issuer.revoke(&leaked)).unwrap();
    assert_eq!(thief.down(), LinkEnd::PeerClosed(Code::TokenRevoked));
    let refused = Some(OpenError::RefusedByPeer(Code::TokenRevoked));
    assert_eq!(thief.open(&b).err(), refused);
    // A node that has not heard of it admits a holder until its first link to another member.
    let other = Plan::with_token("other@h", &leaked).start();
    let _late = [other.pair(&away), away.pair(&a)];
    assert_eq!(away.down(), LinkEnd::Local(Code::TokenRevoked));
    let is_down = |event: &Event| matches!(event, Event::Down(..));
    assert!(!a.events().iter().chain(&b.events()).any(is_down));
}

#[test]
fn holders_learn_their_revocation_from_a_close_or_a_refusal_and_part() {
    for is_linked in [true, false] {
        let issuer = Issuer::new();
        let (kept, leaked) = (issuer.token(), issuer.token());
        let [first, second] =
            ["first@h", "second@h"].map(|name| Plan::with_token(name, &leaked).start());
        let member = Plan::with_token("member@h", &kept).start();
        let _streams = (first.pair(&second), is_linked.then(|| first.pair(&member)));
        member.plan.tokens().apply(&issuer.revoke(&leaked)).unwrap();
        assert!(is_linked || first.open(&member).is_err());
        wait_revoked(&second, &leaked);
        first.wait_links(0);
    }
}

#[test]
fn a_forged_statement_in_a_close_revokes_nothing() {
    let (issuer, holder) = (Issuer::new(), Holder::new());
    let token = issuer.token();
    let victim = Plan::with_token("victim@h", &token).start();
    let mut forged = issuer.revoke(&issuer.token());
    let mut bytes = forged.revocations[0].encode();
    bytes[..8].copy_from_slice(&token.grant().id().0);
    forged.revocations = vec![Revocation::decode(&bytes.try_into().unwrap())];
    let conn = holder.raw.connect(victim.address()).unwrap();
    let hello = holder.hello(&conn, Role::Initiator, &holder.claim(&token));
    let _streams = in_time(&holder.raw, async {
        let (mut send, mut recv) = conn.open_bi().await.unwrap();
        send.write_all(&framed(&hello)).await.unwrap();
        read_framed(&mut recv).await.unwrap();
        (send, recv)
    });
    let code = Code::TokenRevoked.to_wire().try_into().unwrap();
    conn.close(code, forged.to_text().as_bytes());
    assert_eq!(victim.down(), LinkEnd::PeerClosed(Code::TokenRevoked));
    assert_eq!(victim.plan.tokens().status().revoked, []);
}

#[test]
fn a_revocation_gets_through_nodes_that_it_revokes() {
    let issuer = Issuer::new();
    let (kept, leaked) = (issuer.token(), issuer.token());
    let [first, second] =
        ["first@h", "second@h"].map(|name| Plan::with_token(name, &leaked).start());
    let member = Plan::with_token("member@h", &kept).start();
    let _streams = [first.pair(&second), second.pair(&member)];
    first.plan.tokens().apply(&issuer.revoke(&leaked)).unwrap();
    assert_eq!(member.down(), LinkEnd::Local(Code::TokenRevoked));
    first.wait_links(0);
}

#[test]
fn a_forged_revocation_ends_the_link_and_a_replayed_one_changes_nothing() {
    let (issuer, holder) = (Issuer::new(), Holder::new());
    let (kept, leaked) = (issuer.token(), issuer.token());
    let victim = Plan::with_token("victim@h", &kept).start();
    let genuine = revoked_message(&issuer.revoke(&leaked).revocations[0]);
    let mut redirected = genuine.clone();
    redirected[9..17].copy_from_slice(&kept.grant().id().0);
    let other = Issuer::new();
    let foreign = revoked_message(&other.revoke(&other.token()).revocations[0]);
    for forged in [redirected, foreign] {
        let messages = [genuine.repeat(50), forged].concat();
        assert_eq!(
            holder.send_control(&victim, &kept, &messages),
            Code::Protocol
        );
    }
    wait_revoked(&victim, &leaked);
    assert_eq!(victim.plan.tokens().revocations_after(0).len(), 1);
}

#[test]
fn a_peer_cannot_change_to_a_bad_token() {
    let (issuer, holder) = (Issuer::new(), Holder::new());
    let token = issuer.token();
    let victim = Plan::with_token("victim@h", &token).start();
    let claims = bad_claims(&issuer, &holder, &victim).into_iter();
    for (claim, code) in claims.filter(|(claim, _)| !claim.chain.is_empty()) {
        let length = (claim.chain.len() as u64).to_be_bytes();
        let message = [&[5][..], &length, &claim.chain].concat();
        // This message names no authority.
        let code = if code == Code::OtherAuthority {
            Code::BadToken
        } else {
            code
        };
        assert_eq!(holder.send_control(&victim, &token, &message), code);
    }
}

#[test]
fn a_peer_without_a_token_cannot_send_the_messages_of_tokens() {
    let issuer = Issuer::new();
    let mut plan = Plan::member("victim@h");
    plan.tokens = Some(token_trust(&plan.name, &issuer.token(), true));
    let (victim, raw) = (plan.start(), Raw::new());
    let (conn, mut send, _recv) = raw.link(&victim, PEER, &Identity::generate().unwrap());
    let message = revoked_message(&issuer.revoke(&issuer.token()).revocations[0]);
    let end = in_time(&raw, async {
        send.write_all(&message).await.unwrap();
        conn.closed().await
    });
    assert_eq!(close_code(&end), Some(Code::Protocol.to_wire()));
}

/// One socket stands for a killed node and its successor on the same port.
#[test]
fn a_later_node_takes_a_name_at_once_only_from_the_address_of_its_holder() {
    let (token, mut holder) = (Issuer::new().token(), Holder::new());
    let member = Plan::with_token("a@h", &token).start();
    let _first = holder.link(&member, &token);
    let mut elsewhere = Holder::new();
    elsewhere.incarnation = 2;
    assert_eq!(
        elsewhere.refusal(&member, &elsewhere.claim(&token)),
        Code::Conflict
    );
    holder.identity = Identity::generate().unwrap();
    assert_eq!(
        holder.refusal(&member, &holder.claim(&token)),
        Code::Conflict
    );
    holder.incarnation = 2;
    let _second = holder.link(&member, &token);
    assert_eq!(member.down(), LinkEnd::Local(Code::Superseded));
}

#[test]
fn a_link_ends_when_the_cluster_gives_its_name_to_a_later_node() {
    let token = Issuer::new().token();
    let [a, b] = ["a@h", "b@h"].map(|name| Plan::with_token(name, &token).start());
    let (near, far) = a.pair(&b);
    let another_key = Identity::generate().unwrap().public();
    a.endpoint.close_superseded(&b.name(), &b.key(), 2);
    a.endpoint.close_superseded(&b.name(), &another_key, 1);
    near.send(b"still up");
    assert_eq!(far.recv().unwrap(), b"still up");
    a.endpoint.close_superseded(&b.name(), &another_key, 2);
    assert_eq!(a.down(), LinkEnd::Local(Code::Superseded));
}

#[test]
fn a_link_ends_when_the_token_of_the_peer_expires() {
    let issuer = Issuer::new();
    let member = Plan::with_token("a@h", &issuer.token()).start();
    let holder = Holder::new();
    let short_lived = issuer.token_with(|request| request.ttl = Some(2));
    assert_eq!(
        holder.send_control(&member, &short_lived, &[]),
        Code::TokenExpired
    );
}
