//! The addresses of this machine: which of them the system uses, and when they change.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

#[cfg(target_os = "linux")]
pub use linux::InterfaceChanges;
#[cfg(not(target_os = "linux"))]
pub use unsupported::InterfaceChanges;

/// The source address of the current route to `remote`. Sends nothing.
pub(crate) fn source_to(remote: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Like [`source_to`], but `None` if `remote` is on this machine.
pub(crate) fn source_to_other_host(remote: SocketAddr) -> Option<IpAddr> {
    let ip = remote.ip().to_canonical();
    let source = source_to(SocketAddr::new(ip, remote.port()))?;
    (!ip.is_loopback() && source != ip).then_some(source)
}

/// Whether that is an address of this machine.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    // The source of the route to a local address is that address. The port is arbitrary.
    ip.is_loopback() || source_to(SocketAddr::new(ip, 9)) == Some(ip)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::os::fd::AsRawFd;

    use nix::libc::{ENOBUFS, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR, RTMGRP_LINK};
    use nix::sys::socket::{
        AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
    };
    use tokio::net::UdpSocket;

    /// Changes of interfaces and their addresses, as the kernel announces them (rtnetlink(7)).
    ///
    /// tokio has no netlink socket type, so it is read as a `UdpSocket`.
    pub struct InterfaceChanges(UdpSocket);

    impl InterfaceChanges {
        /// Subscribes to the changes.
        ///
        /// # Errors
        /// The system does not let this process listen.
        pub fn new() -> io::Result<Self> {
            let groups = RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR;
            let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
            let route = SockProtocol::NetlinkRoute;
            let socket = socket(AddressFamily::Netlink, SockType::Datagram, flags, route)?;
            let address = NetlinkAddr::new(0, groups.unsigned_abs());
            bind(socket.as_raw_fd(), &address)?;
            Ok(Self(UdpSocket::from_std(socket.into())?))
        }

        /// Waits for the next change. Changes that arrive together count as one.
        ///
        /// # Errors
        /// The socket has failed, and no further change will be reported.
        ///
        /// # Cancel safety
        /// Nothing is lost.
        pub async fn next(&self) -> io::Result<()> {
            // The content is not needed, so a message may be truncated.
            let mut message = [0; 16];
            match self.0.recv(&mut message).await {
                // ENOBUFS means that messages were lost, which also counts as a change.
                Err(error) if error.raw_os_error() != Some(ENOBUFS) => return Err(error),
                _ => {}
            }
            while self.0.try_recv(&mut message).is_ok() {}
            Ok(())
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use std::io;

    /// This system reports no changes of interfaces.
    pub struct InterfaceChanges;

    impl InterfaceChanges {
        /// Always fails.
        pub fn new() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        /// Always fails.
        pub async fn next(&self) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn changes_can_be_listened_to() {
        let changes = InterfaceChanges::new().unwrap();
        let next = tokio::time::timeout(std::time::Duration::ZERO, changes.next());
        assert!(next.await.is_err() || changes.next().await.is_ok());
    }

    #[test]
    fn the_addresses_of_this_machine_are_known() {
        for here in ["127.0.0.1", "127.1.2.3", "::ffff:127.0.0.1"] {
            assert!(is_local(here.parse().unwrap()), "{here}");
        }
        let loopback = SocketAddr::from(([127, 0, 0, 1], 9));
        assert_eq!(source_to(loopback), Some(loopback.ip()));
    }
}
