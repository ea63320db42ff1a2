//! Counts the datagrams that Linux has dropped at the main socket and at own sockets.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use parking_lot::Mutex;

use super::udp::UdpIo;

/// Columns of a table of sockets in `/proc`, from 0.
const INODE_COLUMN: usize = 9;
const DROPS_COLUMN: usize = 12;

pub(crate) struct Drops {
    table: &'static str,
    /// Guards the counts.
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    /// The latest count of each open socket, by its inode.
    open: BTreeMap<u64, u64>,
    closed: u64,
}

impl Drops {
    pub(super) fn new(main: &UdpIo) -> Self {
        let table = if main.address().is_ipv6() {
            "/proc/self/net/udp6"
        } else {
            "/proc/self/net/udp"
        };
        let counts = Mutex::default();
        let drops = Self { table, counts };
        drops.add(main);
        drops
    }

    /// Adds a socket with the IP version of the main one.
    pub(crate) fn add(&self, udp: &UdpIo) {
        if let Some(inode) = inode(udp) {
            self.counts.lock().open.insert(inode, 0);
        }
    }

    /// Removes a socket. Its count at the latest [`read`](Self::read) stays in the total.
    pub(crate) fn remove(&self, udp: &UdpIo) {
        if let Some(inode) = inode(udp) {
            let mut counts = self.counts.lock();
            counts.closed += counts.open.remove(&inode).unwrap_or(0);
        }
    }

    /// Returns the total, which never falls, or `None` without `/proc`. Datagrams that the kernel had
    /// joined count as one. Takes milliseconds on a machine with many sockets.
    pub(crate) fn read(&self) -> Option<u64> {
        let table = fs::read_to_string(self.table).ok()?;
        let rows: BTreeMap<_, _> = table.lines().filter_map(parse_row).collect();
        let mut counts = self.counts.lock();
        for (inode, count) in &mut counts.open {
            *count = rows.get(inode).copied().unwrap_or(0).max(*count);
        }
        Some(counts.closed + counts.open.values().sum::<u64>())
    }
}

fn inode(udp: &UdpIo) -> Option<u64> {
    let link = format!("/proc/self/fd/{}", udp.descriptor().as_raw_fd());
    Some(fs::metadata(link).ok()?.ino())
}

fn parse_row(line: &str) -> Option<(u64, u64)> {
    let column = |index| line.split_whitespace().nth(index)?.parse().ok();
    Some((column(INODE_COLUMN)?, column(DROPS_COLUMN)?))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};
    use std::time::{Duration, Instant};

    use socket2::SockRef;

    use super::*;
    use crate::socket::bind;

    /// Sends to a socket until the total has grown, and returns that.
    fn overflow(drops: &Drops, udp: &UdpIo) -> u64 {
        SockRef::from(&udp.descriptor())
            .set_recv_buffer_size(4096)
            .unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        let to = (Ipv4Addr::LOCALHOST, udp.address().port());
        let deadline = Instant::now() + Duration::from_secs(60);
        let before = drops.read();
        while drops.read() == before {
            assert!(Instant::now() < deadline, "no drop was counted");
            sender.send_to(&[0; 1000], to).unwrap();
        }
        drops.read().unwrap()
    }

    #[test]
    fn the_drops_of_all_sockets_add_up_and_outlast_them() {
        for ip in [None, Some(Ipv4Addr::LOCALHOST.into())] {
            let [main, own] = [(); 2].map(|()| UdpIo::new(bind(ip, &[0]).unwrap(), None).unwrap());
            let drops = Drops::new(&main);
            drops.add(&own);
            assert_eq!(drops.read(), Some(0));
            let of_own = overflow(&drops, &own);
            drops.remove(&own);
            drop(own);
            assert_eq!(drops.read(), Some(of_own));
            assert!(overflow(&drops, &main) > of_own);
        }
    }
}
