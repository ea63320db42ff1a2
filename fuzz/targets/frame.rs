//! Packet framing: a stream yields the same packets however it is cut.
#![no_main]

mod cuts;

use barrel_quic::stream::frame::{Chunks, HEADER, MAX_PACKET, Outbox, Reader, Scanner};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

/// The packets of a stream, and whether a header was invalid.
#[derive(Debug, PartialEq)]
struct Decoded {
    packets: Vec<Vec<u8>>,
    broken: bool,
}

fuzz_target!(|input: &[u8]| {
    let Some((cuts, stream)) = cuts::split(input) else {
        return;
    };
    let whole = decode(stream, &[]);
    let cut = decode(stream, cuts);
    if whole.broken {
        // An invalid header ends the stream. Earlier packets in the same chunk are not delivered.
        assert!(cut.broken && cut.packets.len() >= whole.packets.len());
        assert_eq!(whole.packets, cut.packets[..whole.packets.len()]);
    } else {
        assert_eq!(whole, cut);
    }
    assert_round_trips(&cut.packets, stream);
});

fn decode(stream: &[u8], cuts: &[u8]) -> Decoded {
    let (mut scanner, mut reader) = (Scanner::new(MAX_PACKET), Reader::default());
    let mut packets = Vec::new();
    for chunk in cuts::chunks(stream, cuts) {
        let Ok(ended) = scanner.scan(chunk) else {
            return Decoded {
                packets,
                broken: true,
            };
        };
        assert!(ended <= chunk.len(), "a packet ends with a byte of its own");
        let mut arrived = Chunks::default();
        arrived.push(Bytes::copy_from_slice(chunk));
        reader.extend(&mut arrived, ended);
        assert_eq!(reader.ready(), ended, "all were taken before");
        while let Some(len) = reader.next_len() {
            // A packet is allocated only after all its bytes have arrived.
            assert!(len <= MAX_PACKET && len <= stream.len());
            let mut packet = vec![0; len];
            reader.copy_to(&mut packet);
            packets.push(packet);
        }
    }
    Decoded {
        packets,
        broken: false,
    }
}

fn assert_round_trips(packets: &[Vec<u8>], stream: &[u8]) {
    let mut outbox = Outbox::default();
    for packet in packets {
        outbox.start(packet.len());
        // Copying and referencing must produce the same bytes.
        let (copied, referred) = packet.split_at(packet.len() / 2);
        outbox.copy(copied);
        outbox.refer(Bytes::copy_from_slice(referred));
    }
    let queued = outbox.queued();
    let written: Vec<u8> = std::iter::from_fn(|| outbox.pop()).flatten().collect();
    assert_eq!(written.len(), queued);
    assert_eq!(
        queued,
        packets
            .iter()
            .map(|packet| HEADER + packet.len())
            .sum::<usize>()
    );
    assert!(stream.starts_with(&written));
}
