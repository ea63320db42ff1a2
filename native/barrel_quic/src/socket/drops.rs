//! Counts the datagrams that Linux has dropped at the main socket and at own sockets.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::udp::UdpIo;

/// Guards the sockets whose counts make the total of an endpoint.
pub(crate) struct Drops(Mutex<Sockets>);

struct Sockets {
    open: Vec<Weak<UdpIo>>,
    /// The count of all others.
    closed: u64,
}

impl Drops {
    pub(super) fn new(main: &Arc<UdpIo>) -> Self {
        let open = vec![Arc::downgrade(main)];
        Self(Mutex::new(Sockets { open, closed: 0 }))
    }

    pub(crate) fn add(&self, udp: &Arc<UdpIo>) {
        self.0.lock().open.push(Arc::downgrade(udp));
    }

    /// Removes a socket. Its count stays in the total.
    pub(crate) fn remove(&self, udp: &Arc<UdpIo>) {
        let mut sockets = self.0.lock();
        sockets.open.retain(|one| one.as_ptr() != Arc::as_ptr(udp));
        sockets.closed += u64::from(count_drops(udp).unwrap_or(0));
    }

    /// Returns the total, or `None` if the system has no count. Datagrams that the kernel had joined
    /// count as one.
    pub(crate) fn read(&self) -> Option<u64> {
        let sockets = self.0.lock();
        let mut total = sockets.closed;
        for udp in sockets.open.iter().filter_map(Weak::upgrade) {
            total += u64::from(count_drops(&udp)?);
        }
        Some(total)
    }
}

/// Finds out whether one socket has overflowed.
pub(crate) struct Overflows {
    count: u32,
    next_check: Instant,
}

impl Overflows {
    /// A check is a system call, and each overflow that it finds is reported to the peer.
    const CHECK_PAUSE: Duration = Duration::from_millis(2);
    const REPORT_PAUSE: Duration = Duration::from_millis(100);

    pub(crate) fn new() -> Self {
        Self {
            count: 0,
            next_check: Instant::now(),
        }
    }

    /// Whether the socket has dropped datagrams since this function last returned true.
    pub(crate) fn poll(&mut self, now: Instant, udp: &UdpIo) -> bool {
        if now < self.next_check {
            return false;
        }
        let count = count_drops(udp).unwrap_or(self.count);
        let has_risen = std::mem::replace(&mut self.count, count) != count;
        let pause = if has_risen {
            Self::REPORT_PAUSE
        } else {
            Self::CHECK_PAUSE
        };
        self.next_check = now + pause;
        has_risen
    }
}

/// An emulator such as qemu answers with the first field only, which gives `None`.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the getsockopt of nix panics on a short answer")]
fn count_drops(udp: &UdpIo) -> Option<u32> {
    use std::os::fd::AsRawFd;

    use nix::libc::{SO_MEMINFO, SOL_SOCKET, getsockopt, socklen_t};

    const SK_MEMINFO_DROPS: usize = 8;
    let mut fields = [0_u32; SK_MEMINFO_DROPS + 1];
    let capacity = socklen_t::try_from(size_of_val(&fields)).ok()?;
    let mut length = capacity;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `fields`.
    let status = unsafe {
        getsockopt(
            udp.descriptor().as_raw_fd(),
            SOL_SOCKET,
            SO_MEMINFO,
            fields.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    (status == 0 && length == capacity).then_some(fields[SK_MEMINFO_DROPS])
}

#[cfg(not(target_os = "linux"))]
fn count_drops(_udp: &UdpIo) -> Option<u32> {
    None
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, UdpSocket};

    use socket2::SockRef;

    use super::*;
    use crate::socket::bind;

    fn open(ip: Option<IpAddr>) -> Arc<UdpIo> {
        Arc::new(UdpIo::new(bind(ip, &[0]).unwrap(), None).unwrap())
    }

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
    fn each_overflow_is_found_once() {
        let (udp, mut overflows) = (open(None), Overflows::new());
        let at = |seconds| Instant::now() + Duration::from_secs(seconds);
        assert!(!overflows.poll(at(0), &udp));
        overflow(&Drops::new(&udp), &udp);
        assert!(overflows.poll(at(1), &udp));
        assert!(!overflows.poll(at(2), &udp));
    }

    #[test]
    fn the_drops_of_all_sockets_add_up_and_outlast_them() {
        for ip in [None, Some(Ipv4Addr::LOCALHOST.into())] {
            let [main, own] = [(); 2].map(|()| open(ip));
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
