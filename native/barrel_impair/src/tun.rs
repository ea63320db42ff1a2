//! A path between two network namespaces, for every protocol on IP.
//!
//! ```text
//!   namespace near          this process           namespace far
//!   10.91.0.1, fd91::1  [tun] <-- path --> [tun]  10.91.0.2, fd91::2
//! ```
//!
//! The devices have no offload, so each packet is the size that it would have on a wire. The
//! namespaces contain nothing else, so the addresses are fixed.
//!
//! Rebinding puts a NAT in front of the near side. The far side then sees it as 10.91.0.101 and
//! fd91::1:1, after the next rebinding as .102, and so on. Packets to earlier addresses are dropped.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::driver::Carrier;
use crate::ip::{self, End};
use crate::path::{Direction, Path};
use crate::queue::Outcome;

/// The queue length of a device. It is long so that only this process drops packets.
const DEVICE_QUEUE: usize = 10_000;

/// The number of rebindings after which the addresses repeat.
const ALIASES: u16 = 100;

const DEVICE: &str = "impaired";

/// The source address of ICMP errors for oversized packets.
const ROUTER: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(10, 91, 0, 254),
    Ipv6Addr::new(0xfd91, 0, 0, 0, 0, 0, 0, 0xfe),
);

const NEAR: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(10, 91, 0, 1),
    Ipv6Addr::new(0xfd91, 0, 0, 0, 0, 0, 0, 1),
);

const FAR: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(10, 91, 0, 2),
    Ipv6Addr::new(0xfd91, 0, 0, 0, 0, 0, 0, 2),
);

/// The options of a tunnel.
#[derive(Clone, Debug)]
pub struct Options {
    /// The namespace of the near side.
    pub near: String,
    /// The namespace of the far side.
    pub far: String,
    /// The MTU of the devices.
    pub mtu: usize,
    /// Creates the namespaces, and removes them at the end.
    pub create: bool,
    /// The seed of the random decisions.
    pub seed: u64,
}

/// Two TUN devices and the path between them. Dropping it removes everything that it created.
pub struct Tunnel {
    path: Path<Rc<[u8]>>,
    near: Side,
    far: Side,
    nat: Nat,
    unsent: u64,
    astray: u64,
    buffer: Vec<u8>,
}

/// A namespace and its device. The field order drops the device first.
struct Side {
    device: SyncDevice,
    namespace: Namespace,
}

impl Tunnel {
    /// Creates the devices, assigns their addresses and brings them up.
    ///
    /// # Errors
    /// The message names the cause and the remedy. Everything created so far is removed.
    pub fn new(options: &Options) -> io::Result<Self> {
        let namespaces = [
            Namespace::new(&options.near, options.create)?,
            Namespace::new(&options.far, options.create)?,
        ];
        let [near, far] = namespaces;
        Ok(Self {
            path: Path::new(options.seed),
            near: Side::new(near, NEAR, options.mtu)?,
            far: Side::new(far, FAR, options.mtu)?,
            nat: Nat::default(),
            unsent: 0,
            astray: 0,
            buffer: vec![0; 65536],
        })
    }

    /// Returns the side that sends in this direction.
    fn side(&self, direction: Direction) -> &Side {
        match direction {
            Direction::Forward => &self.near,
            Direction::Backward => &self.far,
        }
    }

    fn enqueue(&mut self, now: Duration, direction: Direction, count: usize) {
        if direction == Direction::Forward {
            self.nat.outward(&mut self.buffer[..count]);
        }
        let packet: Rc<[u8]> = Rc::from(&self.buffer[..count]);
        let queue = self.path.queue(direction);
        let outcome = queue.handle_packet(now, count, Rc::clone(&packet));
        let (icmp, mtu) = (queue.settings().icmp, queue.settings().mtu);
        if let (Outcome::TooLarge, true, Some(mtu)) = (outcome, icmp, mtu)
            && let Some(answer) = ip::too_large(&packet, mtu, ROUTER)
        {
            self.send(direction.reversed(), &answer);
        }
    }

    fn send(&mut self, direction: Direction, packet: &[u8]) {
        if direction == Direction::Backward && self.nat.rebindings > 0 {
            let mut packet = packet.to_vec();
            if self.nat.inward(&mut packet) {
                self.write_to_device(direction, &packet);
            } else {
                self.astray += 1;
            }
        } else {
            self.write_to_device(direction, packet);
        }
    }

    fn write_to_device(&mut self, direction: Direction, packet: &[u8]) {
        if self.side(direction.reversed()).device.send(packet).is_err() {
            self.unsent += 1;
        }
    }
}

impl Carrier for Tunnel {
    type Packet = Rc<[u8]>;

    fn path(&mut self) -> &mut Path<Rc<[u8]>> {
        &mut self.path
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.near.device.as_fd(), self.far.device.as_fd()]
    }

    fn receive(&mut self, now: Duration, index: usize) -> io::Result<bool> {
        let direction = match index {
            0 => Direction::Forward,
            _ => Direction::Backward,
        };
        let side = match direction {
            Direction::Forward => &self.near,
            Direction::Backward => &self.far,
        };
        match side.device.recv(&mut self.buffer) {
            Ok(count) => self.enqueue(now, direction, count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) => {
                let namespace = &side.namespace.name;
                return Err(with_context(
                    &error,
                    format!("the device in {namespace} is gone"),
                ));
            }
        }
        Ok(true)
    }

    fn deliver(&mut self, now: Duration) {
        while let Some((direction, packet)) = self.path.poll_output(now) {
            self.send(direction, &packet);
        }
    }

    fn strand(&mut self) -> Result<String, String> {
        Err("a tunnel knows no ports; use blackout, or a path of the kind udp".into())
    }

    fn rebind(&mut self) -> Result<String, String> {
        self.nat.rebindings += 1;
        let (v4, v6) = self.nat.seen_as();
        Ok(format!("{v4} {v6}"))
    }

    fn more_stats(&self) -> String {
        format!(" unsent={} astray={}", self.unsent, self.astray)
    }
}

/// Translates the near side's addresses to those that the far side sees.
#[derive(Default)]
struct Nat {
    rebindings: u16,
}

impl Nat {
    fn seen_as(&self) -> (Ipv4Addr, Ipv6Addr) {
        if self.rebindings == 0 {
            return NEAR;
        }
        let number = (self.rebindings - 1) % ALIASES + 1;
        (
            Ipv4Addr::new(10, 91, 0, 100 + number as u8),
            Ipv6Addr::new(0xfd91, 0, 0, 0, 0, 0, 1, number),
        )
    }

    fn outward(&self, packet: &mut [u8]) {
        let (v4, v6) = self.seen_as();
        match ip::address(packet, End::Source) {
            Some(IpAddr::V4(ip)) if ip == NEAR.0 && v4 != NEAR.0 => {
                ip::readdress(packet, End::Source, v4.into());
            }
            Some(IpAddr::V6(ip)) if ip == NEAR.1 && v6 != NEAR.1 => {
                ip::readdress(packet, End::Source, v6.into());
            }
            _ => {}
        }
    }

    /// Translates the destination back. Returns false if it is not the near side's current address.
    fn inward(&self, packet: &mut [u8]) -> bool {
        let (v4, v6) = self.seen_as();
        match ip::address(packet, End::Destination) {
            Some(IpAddr::V4(ip)) if ip == v4 => {
                ip::readdress(packet, End::Destination, NEAR.0.into())
            }
            Some(IpAddr::V6(ip)) if ip == v6 => {
                ip::readdress(packet, End::Destination, NEAR.1.into())
            }
            _ => false,
        }
    }
}

/// A network namespace of `ip netns`. It is removed on drop if it was created here.
struct Namespace {
    name: String,
    created: bool,
}

impl Namespace {
    fn new(name: &str, create: bool) -> io::Result<Self> {
        if create {
            ip(&["netns", "add", name])?;
        }
        let namespace = Self {
            name: name.into(),
            created: create,
        };
        namespace.ip(&["link", "set", "lo", "up"])?;
        Ok(namespace)
    }

    fn ip(&self, args: &[&str]) -> io::Result<()> {
        ip(&[&["-n", &self.name], args].concat())
    }

    /// Runs a function on a thread within the namespace.
    fn run<T: Send>(&self, inside: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let path = format!("/run/netns/{}", self.name);
        let handle = File::open(&path).map_err(|error| {
            with_context(
                &error,
                format!(
                    "no network namespace {path}; make it with `ip netns add {}`, or give --create",
                    self.name
                ),
            )
        })?;
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Network))
                    .map_err(|error| {
                        with_context(&error.into(), format!("cannot enter {path}; run as root"))
                    })?;
                inside()
            });
            thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a thread panicked")))
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if self.created {
            // An error cannot be reported from `drop`.
            let _ = ip(&["netns", "delete", &self.name]);
        }
    }
}

impl Side {
    fn new(namespace: Namespace, address: (Ipv4Addr, Ipv6Addr), mtu: usize) -> io::Result<Self> {
        let device = namespace.run(|| {
            let device = DeviceBuilder::new()
                .name(DEVICE)
                .offload(false)
                .build_sync();
            device.map_err(|error| {
                with_context(
                    &error,
                    "cannot make a TUN device; run as root, with /dev/net/tun (modprobe tun)"
                        .into(),
                )
            })
        })?;
        device.set_nonblocking(true)?;
        let (mtu, queue) = (mtu.to_string(), DEVICE_QUEUE.to_string());
        namespace.ip(&[
            "link",
            "set",
            DEVICE,
            "mtu",
            &mtu,
            "txqueuelen",
            &queue,
            "up",
        ])?;
        let (v4, v6) = (format!("{}/24", address.0), format!("{}/64", address.1));
        namespace.ip(&["addr", "add", &v4, "dev", DEVICE])?;
        namespace.ip(&["addr", "add", &v6, "dev", DEVICE, "nodad"])?;
        Ok(Self { device, namespace })
    }
}

fn with_context(error: &io::Error, message: String) -> io::Error {
    io::Error::new(error.kind(), format!("{message} ({error})"))
}

/// Runs `ip`. If it fails, the error includes its output.
fn ip(args: &[&str]) -> io::Result<()> {
    // A normal user has no sbin in PATH, and should get the error that root is needed.
    let search_path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let output = Command::new("ip")
        .args(args)
        .env("PATH", search_path)
        .output()
        .map_err(|error| with_context(&error, "cannot run `ip`; install iproute2".into()))?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let forbidden = ["Operation not permitted", "Permission denied"];
    let remedy = if forbidden.iter().any(|no| message.contains(no)) {
        "; run as root"
    } else if message.contains("Cannot open network namespace") {
        "; make it with `ip netns add`, or give --create"
    } else if message.contains("File exists") {
        "; choose another name, or remove it with `ip netns delete`"
    } else {
        ""
    };
    Err(io::Error::other(format!(
        "ip {}: {}{remedy}",
        args.join(" "),
        message.trim()
    )))
}
