//! A UDP relay, which does not need root.
//!
//! A *mapping* listens on its own address and forwards to a target. Each client gets a *flow*: a
//! socket from which its datagrams are sent to the target, like a port of a NAT. Rebinding gives
//! every flow a new socket.
//!
//! Sizes include the IP and UDP headers, so that limits mean the same as on a real network. ECN
//! marks are not forwarded.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::rc::Rc;
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::driver::Carrier;
use crate::path::{Direction, Path};

/// The buffer size requested for each socket. The default holds only a tenth of a QUIC burst.
const SOCKET_BUFFER: usize = 4 << 20;

/// The number of former sockets per flow that stay open, so that datagrams to an old address are
/// dropped silently instead of causing an ICMP error.
const MAX_FORMER_SOCKETS: usize = 8;

/// A listening address that forwards to a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// Which way the datagrams of clients go. Clients of a `Forward` mapping are on the near side.
    pub clients: Direction,
    /// The address that clients send to; port 0 lets the system choose.
    pub listen: SocketAddr,
    /// The address that their datagrams are forwarded to.
    pub target: SocketAddr,
}

/// The limits of the relay.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of flows. Datagrams of further clients are dropped.
    pub flows: usize,
    /// A flow that is idle for this long expires; its client then gets a new one.
    pub idle: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // Two nodes need two flows; many processes that connect at once need a few hundred.
            flows: 512,
            // The timeout of many home routers for UDP flows that were answered.
            idle: Duration::from_secs(180),
        }
    }
}

/// The relay.
pub struct Relay {
    path: Path<Datagram>,
    limits: Limits,
    ports: Vec<Port>,
    flows: BTreeMap<u64, Flow>,
    next_flow: u64,
    refused: u64,
    unsent: u64,
    buffer: Vec<u8>,
}

/// A mapping with its bound socket.
struct Port {
    mapping: Mapping,
    socket: UdpSocket,
}

struct Flow {
    port: usize,
    client: SocketAddr,
    socket: UdpSocket,
    former: Vec<UdpSocket>,
    used: Duration,
    /// All datagrams of this flow are dropped.
    stranded: bool,
}

/// A datagram in flight.
#[derive(Clone)]
pub struct Datagram {
    flow: u64,
    bytes: Rc<[u8]>,
}

impl Relay {
    /// Binds the ports of all mappings.
    ///
    /// # Errors
    /// An address cannot be bound. The message names it.
    pub fn new(mappings: &[Mapping], limits: Limits, seed: u64) -> io::Result<Self> {
        let ports = mappings.iter().map(|&mapping| {
            let socket = bind(mapping.listen).map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!(
                        "cannot listen on UDP {}: {error}; choose another address, or port 0",
                        mapping.listen
                    ),
                )
            })?;
            Ok(Port { mapping, socket })
        });
        Ok(Self {
            path: Path::new(seed),
            limits,
            ports: ports.collect::<io::Result<_>>()?,
            flows: BTreeMap::new(),
            next_flow: 0,
            refused: 0,
            unsent: 0,
            buffer: vec![0; 65536],
        })
    }

    /// Returns the bound addresses, in the order of the mappings.
    ///
    /// # Errors
    /// The system cannot report the address of a socket.
    pub fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.ports
            .iter()
            .map(|port| port.socket.local_addr())
            .collect()
    }

    fn receive_from_client(&mut self, now: Duration, index: usize) -> io::Result<()> {
        let (count, client) = self.ports[index].socket.recv_from(&mut self.buffer)?;
        let Some(flow) = self.flow_of(now, index, client) else {
            self.refused += 1;
            return Ok(());
        };
        let direction = self.ports[index].mapping.clients;
        self.enqueue(now, direction, flow, count);
        Ok(())
    }

    fn receive_from_target(&mut self, now: Duration, id: u64) -> io::Result<()> {
        let Some(flow) = self.flows.get_mut(&id) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let count = flow.socket.recv(&mut self.buffer)?;
        flow.used = now;
        let direction = self.ports[flow.port].mapping.clients.reversed();
        self.enqueue(now, direction, id, count);
        Ok(())
    }

    fn enqueue(&mut self, now: Duration, direction: Direction, flow: u64, count: usize) {
        let bytes = Rc::from(&self.buffer[..count]);
        let size = count + self.header_size(flow);
        let _ = self
            .path
            .queue(direction)
            .handle_packet(now, size, Datagram { flow, bytes });
    }

    /// Returns the size of the IP and UDP headers.
    fn header_size(&self, flow: u64) -> usize {
        match self.flows.get(&flow).map(|flow| flow.client) {
            Some(SocketAddr::V6(_)) => 48,
            _ => 28,
        }
    }

    fn flow_of(&mut self, now: Duration, port: usize, client: SocketAddr) -> Option<u64> {
        let idle = self.limits.idle;
        let known = self
            .flows
            .iter_mut()
            .find(|(_, f)| f.port == port && f.client == client);
        if let Some((&id, flow)) = known
            && now.saturating_sub(flow.used) < idle
        {
            flow.used = now;
            return Some(id);
        }
        // Expired sockets stay open until the new one is bound, so that a returning client gets a
        // different port.
        let (known, _expired): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.flows)
            .into_iter()
            .partition(|(_, flow)| now.saturating_sub(flow.used) < idle);
        self.flows = known;
        if self.flows.len() >= self.limits.flows {
            return None;
        }
        let socket = connect_to(self.ports[port].mapping.target).ok()?;
        let id = self.next_flow;
        self.next_flow += 1;
        let flow = Flow {
            port,
            client,
            socket,
            former: Vec::new(),
            used: now,
            stranded: false,
        };
        self.flows.insert(id, flow);
        Some(id)
    }

    fn send(&self, direction: Direction, datagram: &Datagram) -> io::Result<usize> {
        let flow = self.flows.get(&datagram.flow);
        let Some(flow) = flow.filter(|flow| !flow.stranded) else {
            // The flow is stranded, or has expired while the datagram was in flight.
            return Ok(0);
        };
        let port = &self.ports[flow.port];
        if direction == port.mapping.clients {
            // A socket reports the ICMP error of an earlier datagram instead of sending, so retry.
            match flow.socket.send(&datagram.bytes) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    flow.socket.send(&datagram.bytes)
                }
                result => result,
            }
        } else {
            port.socket.send_to(&datagram.bytes, flow.client)
        }
    }
}

impl Carrier for Relay {
    type Packet = Datagram;

    fn path(&mut self) -> &mut Path<Datagram> {
        &mut self.path
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let ports = self.ports.iter().map(|port| port.socket.as_fd());
        ports
            .chain(self.flows.values().map(|flow| flow.socket.as_fd()))
            .collect()
    }

    fn receive(&mut self, now: Duration, index: usize) -> io::Result<bool> {
        let received = match index.checked_sub(self.ports.len()) {
            None => self.receive_from_client(now, index),
            Some(nth) => match self.flows.keys().nth(nth).copied() {
                Some(id) => self.receive_from_target(now, id),
                None => return Ok(false),
            },
        };
        // Any other error is an ICMP error for an earlier datagram. It is reported once, and only
        // means that the target is not listening now.
        Ok(!received.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock))
    }

    fn deliver(&mut self, now: Duration) {
        while let Some((direction, datagram)) = self.path.poll_output(now) {
            if self.send(direction, &datagram).is_err() {
                self.unsent += 1;
            }
        }
    }

    fn rebind(&mut self) -> Result<String, String> {
        let mut addresses = Vec::new();
        for flow in self.flows.values_mut() {
            let target = self.ports[flow.port].mapping.target;
            let new =
                connect_to(target).map_err(|error| format!("cannot bind another port: {error}"))?;
            let address = new.local_addr().map_err(|error| error.to_string())?;
            addresses.push(address.to_string());
            if flow.former.len() == MAX_FORMER_SOCKETS {
                flow.former.remove(0);
            }
            flow.former.push(std::mem::replace(&mut flow.socket, new));
        }
        Ok(addresses.join(" "))
    }

    fn strand(&mut self) -> Result<String, String> {
        for flow in self.flows.values_mut() {
            flow.stranded = true;
        }
        Ok(String::new())
    }

    fn more_stats(&self) -> String {
        format!(
            " flows={} refused={} unsent={}",
            self.flows.len(),
            self.refused,
            self.unsent
        )
    }
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    socket.set_nonblocking(true)?;
    let reference = SockRef::from(&socket);
    // Best effort: smaller buffers only lose bursts.
    let _ = reference.set_recv_buffer_size(SOCKET_BUFFER);
    let _ = reference.set_send_buffer_size(SOCKET_BUFFER);
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Binds a socket that is connected to the target.
fn connect_to(target: SocketAddr) -> io::Result<UdpSocket> {
    let any = match target {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = bind(any)?;
    socket.connect(target)?;
    Ok(socket)
}
