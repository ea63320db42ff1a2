//! `barrel_bare`: barrel_quic without the BEAM, for the benchmark.
//!
//! Two processes use the same endpoint, socket, transport settings and hello as a node. The
//! layer above the transport is minimal: received bytes are counted and dropped on the I/O thread,
//! the same buffer is sent repeatedly, and requests are answered on the thread that read them.
//! The difference from a node's results is the cost of the distribution channel.
//!
//! ```text
//! barrel_bare listen IP                 prints `listening IP:PORT`; exits when stdin closes
//! barrel_bare rtt IP:PORT               round trips
//! barrel_bare bulk IP:PORT              bytes in one direction
//! barrel_bare rtt_under_bulk IP:PORT    round trips on a stream beside those of bulk
//! barrel_bare links IP:PORT             memory of idle links at the listener
//!
//! --size BYTES         size of a bulk message (1048576)
//! --streams N          number of bulk streams, each with its own sender (1)
//! --warm-ms N          warm-up before the measurement (400)
//! --run-ms N           duration of the measurement (1500)
//! --count N            links (50)
//! --max-datagram N     bytes of UDP payload (8900)
//! --congestion NAME    patient, cubic or bbr (patient)
//! ```
//!
//! A measurement prints one line: its name, then `key=value`, all integers.
#![forbid(unsafe_code)]

mod args;
mod flow;
mod listener;
mod measure;
mod node;
mod usage;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;

use args::{Command, Options};
use measure::Results;
use node::Node;

/// An error that is printed for the user.
type Failure = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // A failure to write to standard error cannot be reported.
            let _ = writeln!(std::io::stderr(), "barrel_bare: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Failure> {
    let (command, options) = args::parse(std::env::args().skip(1))?;
    match command {
        Command::Listen(ip) => listen(ip, &options),
        Command::Rtt(to) => print_results("rtt", &measure::rtt(to, &options)?),
        Command::Bulk(to) => print_results("bulk", &measure::bulk(to, &options)?),
        Command::RttUnderBulk(to) => {
            print_results("rtt_under_bulk", &measure::rtt_under_bulk(to, &options)?)
        }
        Command::Links(to) => print_results("links", &measure::links(to, &options)?),
    }
}

fn listen(ip: IpAddr, options: &Options) -> Result<(), Failure> {
    let listener = listener::Listener::new();
    let node = Node::start(&SocketAddr::new(ip, 0), "bare", options, listener)?;
    writeln!(std::io::stdout(), "listening {}", node.address())?;
    std::io::stdout().flush()?;
    // Wait until the parent process closes standard input.
    std::io::stdin().read_to_end(&mut Vec::new())?;
    node.close();
    Ok(())
}

fn print_results(name: &str, results: &Results) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    write!(out, "{name}")?;
    for (key, value) in results {
        write!(out, " {key}={value}")?;
    }
    writeln!(out)?;
    Ok(())
}
