//! The paths of the endpoint that do not work: `node_path_report`.

use barrel_quic::seam::{Candidate, Protocol, Unreached};
use rustler::{Atom, Encoder, Env, ResourceArc, Term};

use crate::node_handle::NodeHandle;
use crate::signal::{self, atoms};

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct ReportMap<'a> {
    unreached: Vec<Term<'a>>,
    narrow: Vec<Term<'a>>,
    sticky: Vec<(Atom, Term<'a>, Term<'a>)>,
    balancer: Atom,
}

/// Dirty, because it may encode thousands of failures.
#[rustler::nif(schedule = "DirtyIo")]
fn node_path_report<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Term<'a> {
    let report = node.endpoint().map(|endpoint| endpoint.path_report());
    let report = report.unwrap_or_default();
    let unreached = report.unreached.iter().map(|dial| encode_dial(env, dial));
    let narrow = report.narrow.iter();
    let narrow = narrow.map(|name| signal::text(env, name.as_str()));
    let sticky = report.sticky.iter().map(|(protocol, address, backend)| {
        let protocol = match protocol {
            Protocol::Udp => atoms::udp(),
            Protocol::Tcp => atoms::tcp(),
        };
        let address = signal::socket_address(env, *address);
        (protocol, address, signal::text(env, backend.as_str()))
    });
    ReportMap {
        unreached: Vec::from_iter(unreached),
        narrow: Vec::from_iter(narrow),
        sticky: Vec::from_iter(sticky),
        balancer: signal::atom(env, report.balancer.as_str()),
    }
    .encode(env)
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct DialMap<'a> {
    name: Term<'a>,
    age_ms: u64,
    failures: Vec<((Atom, Term<'a>), Atom)>,
}

fn encode_dial<'a>(env: Env<'a>, dial: &Unreached) -> Term<'a> {
    let failures = dial.failures.iter().map(|(candidate, failure)| {
        let path = match candidate {
            Candidate::Direct(address) => (atoms::direct(), signal::socket_address(env, *address)),
            Candidate::Tcp(address) => (atoms::tcp(), signal::socket_address(env, *address)),
            Candidate::Relay(name) => (atoms::relay(), signal::text(env, name.as_str())),
        };
        (path, signal::atom(env, failure.as_str()))
    });
    DialMap {
        name: signal::text(env, dial.name.as_str()),
        age_ms: dial.age.as_millis() as u64,
        failures: Vec::from_iter(failures),
    }
    .encode(env)
}
