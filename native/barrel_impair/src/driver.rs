//! The event loop of a path: waits for packets, command lines and timeouts.
//!
//! It runs on a single thread, so no locks are needed.

use std::io::{self, Write};
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::path::{Command, Path};

/// Maximum number of packets read from one descriptor before the loop serves the others and sends
/// the packets that are due.
const BATCH: usize = 32;

/// Maximum length of a command line.
const MAX_LINE: usize = 4096;

/// The source and destination of a path's packets: a UDP relay or a tunnel.
pub trait Carrier {
    /// A packet in flight.
    type Packet: Clone;

    /// Returns the path.
    fn path(&mut self) -> &mut Path<Self::Packet>;

    /// Returns the descriptors to poll. Their order is stable until the next [`Self::rebind`] or
    /// [`Self::receive`].
    fn descriptors(&self) -> Vec<BorrowedFd<'_>>;

    /// Reads one packet from the descriptor with this index. Returns false if there was none.
    ///
    /// # Errors
    /// The descriptor has failed permanently.
    fn receive(&mut self, now: Duration, index: usize) -> io::Result<bool>;

    /// Sends the packets that are due.
    fn deliver(&mut self, now: Duration);

    /// Gives the near side a new address and returns it.
    ///
    /// # Errors
    /// A new address is not available.
    fn rebind(&mut self) -> Result<String, String>;

    /// Drops all further packets of the existing flows, like a NAT that has lost its table. New flows
    /// still work.
    ///
    /// # Errors
    /// The carrier has no flows.
    fn strand(&mut self) -> Result<String, String>;

    /// Returns the carrier's own counters, each as ` key=value`.
    fn more_stats(&self) -> String;
}

/// Executes one command line and returns the reply, or `None` for `quit`.
pub fn answer<C: Carrier>(carrier: &mut C, line: &str) -> Option<String> {
    let done = match line.parse() {
        Ok(Command::Set {
            directions,
            key,
            value,
        }) => carrier
            .path()
            .set(&directions, &key, &value)
            .map(|()| String::new()),
        Ok(Command::Rebind) => carrier.rebind(),
        Ok(Command::Strand) => carrier.strand(),
        Ok(Command::Stats) => Ok(carrier.path().stats() + &carrier.more_stats()),
        Ok(Command::Quit) => return None,
        Err(text) => Err(text),
    };
    Some(match done {
        Ok(text) if text.is_empty() => "ok".into(),
        Ok(text) => format!("ok {text}"),
        Err(text) => format!("error {text}"),
    })
}

/// Runs until standard input is closed or the command `quit` arrives.
///
/// # Errors
/// Polling, reading a command or writing a reply has failed, or the carrier has failed.
pub fn run<C: Carrier>(carrier: &mut C) -> io::Result<()> {
    reduce_timer_latency();
    let start = Instant::now();
    let stdin = rustix::stdio::stdin();
    let mut lines = Lines::default();
    loop {
        carrier.deliver(start.elapsed());
        let timeout = carrier
            .path()
            .poll_timeout()
            .map(|due| timespec(due.saturating_sub(start.elapsed())));
        let ready = wait(stdin, &carrier.descriptors(), timeout.as_ref())?;
        for index in ready {
            let Some(index) = index.checked_sub(1) else {
                if lines.read(stdin)? == 0 {
                    return Ok(());
                }
                continue;
            };
            for _ in 0..BATCH {
                if !carrier.receive(start.elapsed(), index)? {
                    break;
                }
            }
        }
        while let Some(line) = lines.next()? {
            let Some(answer) = answer(carrier, &line) else {
                return Ok(());
            };
            writeln!(io::stdout(), "{answer}")?;
            io::stdout().flush()?;
        }
    }
}

/// Returns the indexes of the readable descriptors. Standard input has index 0.
fn wait(
    stdin: BorrowedFd<'_>,
    others: &[BorrowedFd<'_>],
    timeout: Option<&Timespec>,
) -> io::Result<Vec<usize>> {
    let mut polled: Vec<PollFd<'_>> = std::iter::once(&stdin)
        .chain(others)
        .map(|fd| PollFd::from_borrowed_fd(*fd, PollFlags::IN))
        .collect();
    match poll(&mut polled, timeout) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    let ready = polled
        .iter()
        .enumerate()
        .filter(|(_, p)| !p.revents().is_empty());
    Ok(ready.map(|(index, _)| index).collect())
}

fn timespec(duration: Duration) -> Timespec {
    Timespec {
        tv_sec: duration.as_secs() as _,
        tv_nsec: duration.subsec_nanos() as _,
    }
}

/// Makes delays as exact as possible. Disables the timer slack, by which Linux wakes a thread up
/// to 50 us late. Requests real-time priority, because the system under test uses all the CPU that
/// it can get, and real network hardware does not compete with it.
#[cfg(target_os = "linux")]
fn reduce_timer_latency() {
    // Both are best effort; the `late_*` counters show the effect. `chrt` needs root. Linux
    // still reserves some CPU time for other processes.
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1));
    let _ = std::process::Command::new("chrt")
        .args(["--fifo", "--pid", "1", &std::process::id().to_string()])
        .stderr(std::process::Stdio::null())
        .status();
}

#[cfg(not(target_os = "linux"))]
fn reduce_timer_latency() {}

/// Splits the input into lines.
#[derive(Default)]
struct Lines {
    bytes: Vec<u8>,
}

impl Lines {
    /// Reads once and returns the number of bytes.
    fn read(&mut self, from: BorrowedFd<'_>) -> io::Result<usize> {
        let mut chunk = [0; 1024];
        let count = rustix::io::retry_on_intr(|| rustix::io::read(from, &mut chunk))?;
        self.bytes.extend_from_slice(&chunk[..count]);
        Ok(count)
    }

    fn next(&mut self) -> io::Result<Option<String>> {
        let Some(end) = self.bytes.iter().position(|&byte| byte == b'\n') else {
            if self.bytes.len() > MAX_LINE {
                return Err(io::Error::other(format!(
                    "a line of more than {MAX_LINE} bytes"
                )));
            }
            return Ok(None);
        };
        let line: Vec<u8> = self.bytes.drain(..=end).collect();
        Ok(Some(String::from_utf8_lossy(&line).trim().to_string()))
    }
}
