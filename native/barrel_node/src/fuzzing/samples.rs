// SPDX-License-Identifier: Apache-2.0

//! The fuzzer's seed inputs: one of each kind of message.

use barrel_hyparview::{Component, DisconnectReason, Message as Overlay, Priority};
use barrel_members::{Claim, Message as Liveness, Status};
use barrel_ormap::map::{
    Absence, Ages, Birth, Collected, LogName, Page, Part, Question, Record as Persisted, RecordId,
    Row, Span, Step, Uptime,
};
use barrel_ormap::{
    Add, Coverage, Delta, Hlc, LiveSet, MapDelta, Pair, RangeSet, Removal, Removes, Summary, Sweep,
    Want,
};
use barrel_plumtree::Message as Tree;
use bytes::Bytes;

use super::MAP;
use super::harness::{Peer, record_of};
use crate::NodeId;
use crate::topic::{MessageId, Topic};
use crate::wire::{
    self, CopiesMessage, CopyRequest, Frame, Greeting, Piece, SyncMessage, claim_id, piece_id,
};

/// Well-formed input of every decoder.
pub struct Samples {
    /// One of each kind.
    pub frames: Vec<Vec<u8>>,
    /// Signed records.
    pub records: Vec<Vec<u8>>,
    /// Pieces of a log.
    pub log_pieces: Vec<Vec<u8>>,
    /// Pieces of a map's log.
    pub map_pieces: Vec<Vec<u8>>,
    /// Claims.
    pub claims: Vec<Vec<u8>>,
    /// Keys and values of the records of a persistent map.
    pub persisted: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Returns samples that refer to the peers of a [`Harness`](super::Harness).
pub fn samples() -> Samples {
    Samples {
        frames: frames()
            .iter()
            .map(|frame| wire::encode(frame).to_vec())
            .collect(),
        records: [Peer::A, Peer::B, Peer::Outsider]
            .map(|peer| record_of(peer).bytes().to_vec())
            .into(),
        log_pieces: pieces(Topic::REGISTRY)
            .iter()
            .map(|piece| wire::encode_piece(piece).to_vec())
            .collect(),
        map_pieces: pieces(MAP)
            .iter()
            .map(|piece| wire::encode_piece(piece).to_vec())
            .collect(),
        claims: claims()
            .iter()
            .map(|claim| wire::encode_claim(claim).to_vec())
            .collect(),
        persisted: persisted(),
    }
}

const ABSENCE: Absence = Absence {
    since_ms: 1_700_000_000_000,
    until_ms: 1_700_604_800_000,
    has_missed: false,
};

fn frames() -> Vec<Frame> {
    let greeting = Greeting {
        versions: (1, 2),
        record: record_of(Peer::A).bytes().clone(),
    };
    let clock = Frame::Clock {
        ahead_ms: 3_600_000,
    };
    let ends = Frame::Ends("192.0.2.1:9100".into(), "192.0.2.2:9100".into());
    let mut frames = vec![Frame::Greeting(greeting), clock, ends, Frame::Optional];
    let clocks = crate::wire::Clocks {
        time_ms: 1_700_000_000_000,
        wall_ms: 1_700_003_600_000,
    };
    frames.extend([false, true].map(|answer| Frame::Clocks { answer, clocks }));
    frames.push(Frame::Absences(MAP, vec![(NodeId([7; 16]), ABSENCE)]));
    frames.extend([false, true].map(|answer| Frame::Digest { answer, digest: 7 }));
    frames.extend(overlay().into_iter().map(|msg| {
        let records = vec![record_of(Peer::Outsider).bytes().clone()];
        Frame::Overlay { msg, records }
    }));
    let request = CopyRequest {
        id: 1,
        key: b"key".as_slice().into(),
        stamp: (Hlc::new(1, 0), Peer::A.id()),
    };
    frames.extend([
        Frame::Latest(request.stamp.0),
        Frame::Copies(CopiesMessage::Confirmations(vec![request.id])),
        Frame::Copies(CopiesMessage::Requests(MAP, vec![request])),
    ]);
    frames.extend(tree().into_iter().map(Frame::Tree));
    frames.extend([
        Frame::Members(Liveness::DirectClaim(claims()[0])),
        Frame::Members(Liveness::ProbeRequest {
            member: Peer::B.id(),
        }),
        Frame::Members(Liveness::ProbeAnswer {
            member: Peer::B.id(),
            reachable: true,
        }),
    ]);
    for topic in [Topic::DIRECTORY, Topic::REGISTRY, MAP] {
        frames.extend(sync(topic).into_iter().map(Frame::Sync));
    }
    frames.push(Frame::Sync(SyncMessage::Claims {
        answer: false,
        claims: claims(),
    }));
    let age = |claim| barrel_members::RecordAge {
        claim,
        seq: 0,
        seconds: 3600,
    };
    frames.push(Frame::Ages(claims().into_iter().map(age).collect()));
    frames
}

fn overlay() -> Vec<Overlay<NodeId>> {
    let (a, b, me, outsider) = (
        Peer::A.id(),
        Peer::B.id(),
        Peer::Me.id(),
        Peer::Outsider.id(),
    );
    let component = Some(Component { min: me, epoch: 7 });
    let peers = vec![b, outsider];
    vec![
        Overlay::Join,
        Overlay::ForwardJoin {
            joiner: outsider,
            ttl: 3,
        },
        Overlay::Neighbor {
            priority: Priority::High,
            component,
        },
        Overlay::NeighborReply {
            accepted: true,
            peers: Vec::new(),
            component,
        },
        Overlay::NeighborReply {
            accepted: false,
            peers: peers.clone(),
            component: None,
        },
        Overlay::Disconnect {
            disconnect_reason: DisconnectReason::Evicted,
        },
        Overlay::Shuffle {
            origin: a,
            ttl: 1,
            peers: peers.clone(),
            component,
        },
        Overlay::ShuffleReply { peers, component },
        Overlay::Probe { component },
        Overlay::ProbeReply { component },
        Overlay::SwitchAsk { old: b },
        Overlay::SwitchReplace {
            initiator: outsider,
            old: b,
        },
        Overlay::SwitchRefuse,
        Overlay::SwitchLink { initiator: b },
    ]
}

fn tree() -> Vec<Tree<MessageId>> {
    let broadcast = MessageId {
        topic: Topic::BROADCAST,
        origin: Peer::A.id(),
        incarnation: 1,
        seq: 1,
        span: 1,
    };
    let mut messages = vec![
        Tree::Gossip {
            id: broadcast,
            round: 0,
            body: Bytes::from_static(b"said"),
        },
        Tree::Graft { id: None, round: 2 },
        Tree::Prune,
    ];
    let mut ids = vec![(broadcast, 1)];
    for topic in [Topic::DIRECTORY, Topic::REGISTRY, MAP] {
        for piece in pieces(topic) {
            let Some(id) = piece_id(topic, &piece) else {
                continue;
            };
            ids.push((id, 3));
            messages.push(Tree::Graft {
                id: Some(id),
                round: 2,
            });
            messages.push(Tree::Gossip {
                id,
                round: 0,
                body: wire::encode_piece(&piece),
            });
        }
    }
    for claim in claims() {
        ids.push((claim_id(&claim), 0));
        messages.push(Tree::Gossip {
            id: claim_id(&claim),
            round: 0,
            body: wire::encode_claim(&claim),
        });
    }
    messages.push(Tree::IHave { ids });
    messages
}

fn claims() -> Vec<Claim<NodeId>> {
    let claim = |peer: Peer, status| Claim {
        member: peer.id(),
        incarnation: 1,
        refutation_seq: 0,
        status,
    };
    vec![
        claim(Peer::B, Status::Suspect),
        claim(Peer::Me, Status::Unreachable),
        Claim {
            refutation_seq: 1,
            ..claim(Peer::B, Status::Alive)
        },
        Claim {
            incarnation: 2,
            ..claim(Peer::A, Status::Left)
        },
    ]
}

fn sync(topic: Topic) -> Vec<SyncMessage> {
    let summary = Summary {
        origin: Peer::B.id(),
        inc: 1,
        base: 9,
        cloud: 1,
        audit: 2,
        settled: true,
    };
    let want = Want {
        origin: Peer::Me.id(),
        inc: 1,
        base: 0,
        have: vec![(2, 3), (9, 12)],
        sweep: Sweep { upto: 3, as_of: 5 },
        repair: Some(0),
    };
    let mut messages = vec![
        SyncMessage::Root { topic, root: 7 },
        SyncMessage::Equal { topic },
        SyncMessage::Buckets {
            topic,
            buckets: Box::new([7; 256]),
        },
        SyncMessage::Summaries {
            topic,
            answer: false,
            last: true,
            buckets: vec![0, Peer::Me.id().bucket(), 255],
            summaries: vec![
                summary,
                Summary {
                    origin: Peer::Me.id(),
                    inc: 9,
                    ..summary
                },
            ],
        },
        SyncMessage::Wants {
            topic,
            wants: vec![
                Want {
                    repair: None,
                    ..want.clone()
                },
                want,
            ],
        },
        SyncMessage::Done { topic },
    ];
    messages.extend(
        pieces(topic)
            .into_iter()
            .map(|piece| SyncMessage::Chunk { topic, piece }),
    );
    if topic.is_map() {
        messages.extend(map_sync(topic, summary));
    }
    messages
}

fn map_sync(topic: Topic, summary: Summary) -> Vec<SyncMessage> {
    let span = Span::of_bucket(0);
    let row = Row {
        name: span.last(),
        base: 3,
        collected: 2,
    };
    let logs = Part::Logs {
        rows: vec![row],
        summaries: vec![summary],
    };
    let page = Page {
        epoch: 1,
        unsure_ms: 0,
        parts: vec![(span.first(), Part::Hash(7)), (span.last(), logs)],
    };
    let mut piece = pieces(topic).swap_remove(0);
    if let Piece::Map(delta) = &mut piece {
        delta.ages.removals.push((2, 1_000));
    }
    let (request, questions) = (1, vec![Question { span, count: 2 }]);
    vec![
        SyncMessage::Questions {
            topic,
            request,
            questions,
        },
        SyncMessage::Page {
            topic,
            request,
            page,
        },
        SyncMessage::Chunk { topic, piece },
    ]
}

/// A delta with an entry and a removal, and a delta with a live set.
fn pieces(topic: Topic) -> Vec<Piece> {
    let origin = Peer::B.id();
    let record = record_of(Peer::B);
    let (key, value): (&[u8], &[u8]) = match topic {
        Topic::DIRECTORY => (record.claims().name.as_bytes(), record.bytes()),
        _ => (b"key", b"value"),
    };
    let add = Add {
        seq: 2,
        hlc: Hlc::from_u64(1 << 56),
        writer: None,
        pair: Pair::new(key, value),
    };
    let list = if topic.is_map() {
        Vec::new()
    } else {
        vec![Removal { by: 2, seq: 1 }]
    };
    let set = LiveSet {
        above: 0,
        until: 4,
        complete: 4,
        live: vec![2, 4],
        whole: false,
    };
    let with_operations = Delta {
        origin,
        inc: 1,
        from: 0,
        to: 2,
        as_of: 2,
        adds: vec![add],
        removes: Removes::List(list),
    };
    let removes = Removes::LiveSet(set);
    let with_live_set = Delta {
        from: 0,
        to: 0,
        as_of: 4,
        adds: Vec::new(),
        removes,
        ..with_operations.clone()
    };
    if !topic.is_map() {
        return vec![Piece::Log(with_operations), Piece::Log(with_live_set)];
    }
    let birth = Birth {
        log: LogName {
            origin: Peer::A.id(),
            inc: 1,
        },
        seq: 1,
        moves: 1,
    };
    let of_map = |delta, births, unknown| {
        Piece::Map(MapDelta {
            delta,
            births,
            unknown,
            collected: Collected { upto: 0, epoch: 1 },
            ages: Ages::default(),
        })
    };
    vec![
        of_map(with_operations, vec![(2, birth)], Vec::new()),
        of_map(with_live_set, Vec::new(), vec![(3, 3)]),
    ]
}

fn persisted() -> Vec<(Vec<u8>, Vec<u8>)> {
    let log = LogName {
        origin: Peer::A.id(),
        inc: 1,
    };
    let mut cloud = RangeSet::new();
    cloud.insert(5, 6);
    let applied = Coverage {
        base: 3,
        cloud: cloud.clone(),
    };
    let births = vec![Birth {
        log,
        seq: 1,
        moves: 1,
    }];
    let (hlc, writer) = (Hlc::from_u64(1 << 56), Some(Peer::B.id()));
    let pair = Pair::new(b"key", b"value");
    let records = [
        (
            RecordId::Log(log),
            Persisted::Log {
                applied,
                dead: cloud,
                collected: 1,
            },
        ),
        (
            RecordId::Entry(log, 2),
            Persisted::Entry {
                pair,
                hlc,
                writer,
                births,
                parked: false,
            },
        ),
        (RecordId::Floor(Peer::B.id()), Persisted::Floor(3)),
        (RecordId::Map, Persisted::Map { epoch: 2 }),
        (
            RecordId::Steps(log),
            Persisted::Steps(vec![Step {
                seq: 2,
                uptime_ms: 5,
            }]),
        ),
        (
            RecordId::Replica(NodeId([7; 16])),
            Persisted::Replica(ABSENCE),
        ),
        (
            RecordId::Uptime,
            Persisted::Uptime(Uptime {
                ms: 9,
                unsure_ms: 1,
            }),
        ),
    ];
    let written = records
        .iter()
        .map(|(id, record)| wire::encode_persisted(id, Some(record)));
    written
        .map(|(key, value)| (key.to_vec(), value.unwrap_or_default().to_vec()))
        .collect()
}
