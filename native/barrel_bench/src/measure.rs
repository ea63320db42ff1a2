//! The measurements, which run in the initiating process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use barrel_quic::identity::hello::Secret;
use barrel_quic::link::Upper;
use barrel_quic::seam::{LinkEnd, LinkId, Peer, SecretRequest, StreamEvents};
use barrel_quic::stream::Stream;

use crate::Failure;
use crate::args::Options;
use crate::flow::{Requester, Source};
use crate::listener::{BULK, ECHO, SAMPLE, SAMPLE_SIZE, Sample};
use crate::node::{Node, SECRET};
use crate::usage;

/// Names and values, in the order in which they are printed.
pub(crate) type Results = Vec<(&'static str, u64)>;

/// Time for allocators and acknowledgements to settle before memory is measured.
const SETTLE: Duration = Duration::from_secs(2);

/// Round trips on an idle link.
///
/// # Errors
/// The listener was not reached, or is gone.
pub(crate) fn rtt(to: SocketAddr, options: &Options) -> Result<Results, Failure> {
    let initiator = Initiator::start(to, "near", options)?;
    let echo = initiator.requester(ECHO)?;
    echo.round_trips(options.warm)?;
    let results = quantiles(echo.round_trips(options.run)?);
    initiator.node.close();
    Ok(results)
}

/// Bytes in one direction, as the listener counts them.
///
/// # Errors
/// The listener was not reached, or is gone.
pub(crate) fn bulk(to: SocketAddr, options: &Options) -> Result<Results, Failure> {
    let initiator = Initiator::start(to, "near", options)?;
    let sampler = initiator.requester(SAMPLE)?;
    let sources = initiator.sources(options)?;
    std::thread::sleep(options.warm);
    let first = (fetch_sample(&sampler)?, usage::cpu_micros());
    std::thread::sleep(options.run);
    let last = (fetch_sample(&sampler)?, usage::cpu_micros());
    sources.iter().for_each(|source| source.stop());
    let mut results = vec![
        ("bytes", last.0.received - first.0.received),
        ("micros", (last.0.clock - first.0.clock).as_micros() as u64),
        (
            "cpu_micros",
            last.0.cpu_micros - first.0.cpu_micros + last.1 - first.1,
        ),
    ];
    results.extend(initiator.link_stats());
    initiator.node.close();
    Ok(results)
}

/// Round trips on a stream of their own while others carry bulk.
///
/// # Errors
/// The listener was not reached, or is gone.
pub(crate) fn rtt_under_bulk(to: SocketAddr, options: &Options) -> Result<Results, Failure> {
    let initiator = Initiator::start(to, "near", options)?;
    let echo = initiator.requester(ECHO)?;
    let sources = initiator.sources(options)?;
    std::thread::sleep(options.warm);
    let mut results = quantiles(echo.round_trips(options.run)?);
    sources.iter().for_each(|source| source.stop());
    results.extend(initiator.link_stats());
    initiator.node.close();
    Ok(results)
}

/// The listener's memory before and after `options.count` more links, each with one stream.
///
/// # Errors
/// The listener was not reached, or is gone.
pub(crate) fn links(to: SocketAddr, options: &Options) -> Result<Results, Failure> {
    let first = Initiator::start(to, "near", options)?;
    let sampler = first.requester(SAMPLE)?;
    std::thread::sleep(SETTLE);
    let before = fetch_sample(&sampler)?;
    let others = (0..options.count)
        .map(|n| {
            let initiator = Initiator::start(to, &format!("near{n}"), options)?;
            let stream = initiator.requester(ECHO)?;
            Ok((initiator, stream))
        })
        .collect::<Result<Vec<_>, Failure>>()?;
    std::thread::sleep(SETTLE);
    let after = fetch_sample(&sampler)?;
    others
        .iter()
        .for_each(|(initiator, _)| initiator.node.close());
    first.node.close();
    Ok(vec![
        ("links", others.len() as u64),
        ("kib_before", before.private_kib),
        ("kib_after", after.private_kib),
    ])
}

fn fetch_sample(sampler: &Requester) -> Result<Sample, Failure> {
    let answer = sampler.request(SAMPLE_SIZE)?;
    Sample::decode(&answer).ok_or_else(|| "the listener sent something else".into())
}

/// Returns quantiles in nanoseconds, computed as in the benchmark of a node's round trips.
fn quantiles(mut times: Vec<Duration>) -> Results {
    times.sort_unstable();
    let quantile = |thousandths: usize| {
        let rank = (times.len() * thousandths).div_ceil(1000).max(1);
        times.get(rank - 1).map_or(0, |time| time.as_nanos() as u64)
    };
    vec![
        ("p50_ns", quantile(500)),
        ("p99_ns", quantile(990)),
        ("max_ns", quantile(1000)),
        ("count", times.len() as u64),
    ]
}

/// The initiating endpoint. It accepts no streams.
struct Initiator {
    node: Node,
    to: SocketAddr,
}

impl Initiator {
    fn start(to: SocketAddr, name: &str, options: &Options) -> Result<Self, Failure> {
        let any = match to {
            SocketAddr::V4(_) => "0.0.0.0:0".parse()?,
            SocketAddr::V6(_) => "[::]:0".parse()?,
        };
        // The name must be unique, because the listener pins a key to each name.
        let name = format!("{name}_{}", std::process::id());
        let node = Node::start(&any, &name, options, Arc::new(RefuseStreams))?;
        Ok(Self { node, to })
    }

    fn requester(&self, tag: &'static [u8]) -> Result<Arc<Requester>, Failure> {
        let requester = Arc::new(Requester::new());
        self.node.open(self.to, tag, &requester)?;
        Ok(requester)
    }

    fn sources(&self, options: &Options) -> Result<Vec<Arc<Source>>, Failure> {
        let sources = (0..options.streams)
            .map(|_| {
                let source = Arc::new(Source::new(options.size));
                self.node.open(self.to, BULK, &source)?;
                Ok(source)
            })
            .collect::<Result<Vec<_>, Failure>>()?;
        // Start only when all are open: running bulk transfers would delay the opening.
        sources.iter().for_each(|source| source.start());
        Ok(sources)
    }

    /// Returns the link's MTU and packet counters.
    fn link_stats(&self) -> Results {
        let Some(link) = self.node.link() else {
            return Vec::new();
        };
        vec![
            ("mtu", u64::from(link.mtu)),
            ("sent_packets", link.sent_packets),
            ("lost_packets", link.lost_packets),
        ]
    }
}

struct RefuseStreams;

impl Upper for RefuseStreams {
    fn secret(&self, request: SecretRequest) {
        // The receiver is gone if the handshake has ended.
        let _ = request
            .answer
            .send(Secret::new(SECRET).into_iter().collect());
    }

    fn incoming(
        &self,
        _peer: &Peer,
        _tag: &[u8],
        _stream: Stream,
    ) -> Option<Arc<dyn StreamEvents>> {
        None
    }

    fn up(&self, _link: LinkId, _peer: &Peer) {}

    fn down(&self, _link: LinkId, _peer: &Peer, _end: &LinkEnd) {}

    fn failed(&self, _reason: &str) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quantiles_of(micros: impl IntoIterator<Item = u64>) -> Results {
        quantiles(micros.into_iter().map(Duration::from_micros).collect())
    }

    #[test]
    fn quantiles_are_times_that_were_measured() {
        assert_eq!(
            quantiles_of((1..=200).rev()),
            [
                ("p50_ns", 100_000),
                ("p99_ns", 198_000),
                ("max_ns", 200_000),
                ("count", 200),
            ]
        );
        assert_eq!(
            quantiles_of([7]),
            [
                ("p50_ns", 7000),
                ("p99_ns", 7000),
                ("max_ns", 7000),
                ("count", 1)
            ]
        );
        assert_eq!(quantiles_of([])[3], ("count", 0));
    }
}
