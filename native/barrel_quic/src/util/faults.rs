//! Fault injection for tests. Compiled only with the feature `faults`, which no shipped library
//! has.
//!
//! A test in this process arms a fault with [`arm`]. A test of a whole node sets
//! the environment variable `BARREL_P2P_FAULT`, which every start of an endpoint
//! reads:
//!
//! ```text
//! panic_read:N    serving a stream panics at the N-th chunk of data read
//! panic_write:N   serving a stream panics at the N-th offer it would send
//! panic_link:N    the task of a link panics at the N-th stream that a peer opens
//! panic_quic:N    quinn panics under the lock of a link, at the N-th transmit
//! panic_port:N    a driver port panics at the N-th packet from the VM
//! panic_gossip:N  the gossip node panics at its N-th frame
//! ```
//!
//! The counts are process-wide, and each fault triggers once.
//!
//! `BARREL_P2P_POSE` makes a node pose as another version, or with a wrong clock or signature:
//!
//! ```text
//! hello:V         the version of the hello
//! gossip:V-W      the oldest and the newest version of the gossip
//! features:HEX    the feature bits of the hello
//! clock:MS        offset of the gossip node's clock in milliseconds; may be negative
//! record:forged   the node's own record has an invalid signature
//! ```
//!
//! Several settings are separated by commas.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The environment variable that arms a fault.
pub const VARIABLE: &str = "BARREL_P2P_FAULT";

/// The environment variable that makes a node speak as another version.
pub const POSE_VARIABLE: &str = "BARREL_P2P_POSE";

/// The overrides from `BARREL_P2P_POSE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pose {
    pub(crate) hello: Option<u8>,
    /// The oldest and the newest version of the gossip.
    pub gossip: Option<(u16, u16)>,
    /// The feature bits of the hello.
    pub features: Option<u64>,
    /// The offset of the gossip node's clock.
    pub clock_ms: i64,
    /// The node's own record has an invalid signature.
    pub forges: bool,
}

/// The overrides of this process.
pub static POSE: LazyLock<Pose> = LazyLock::new(|| {
    let Ok(value) = std::env::var(POSE_VARIABLE) else {
        return Pose::default();
    };
    match Pose::parse(&value) {
        Some(pose) => {
            tracing::warn!(pose = %value, "this node is not what it says: it is for tests");
            pose
        }
        None => {
            tracing::error!(pose = %value, "an unknown pose was asked for");
            Pose::default()
        }
    }
});

impl Pose {
    fn parse(value: &str) -> Option<Self> {
        let mut pose = Self::default();
        for part in value.split(',') {
            match part.split_once(':')? {
                ("hello", version) => pose.hello = Some(version.parse().ok()?),
                ("gossip", range) => {
                    let (oldest, newest) = range.split_once('-')?;
                    pose.gossip = Some((oldest.parse().ok()?, newest.parse().ok()?));
                }
                ("clock", ahead) => pose.clock_ms = ahead.parse().ok()?,
                ("record", "forged") => pose.forges = true,
                ("features", bits) => pose.features = Some(u64::from_str_radix(bits, 16).ok()?),
                _ => return None,
            }
        }
        Some(pose)
    }
}

/// What can be made to panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Serving a stream, after reading data.
    Read,
    /// Serving a stream, after taking data to send.
    Write,
    /// The task of a link, as a peer opens a stream.
    Link,
    /// The gossip node, on receiving a frame.
    Gossip,
    /// The congestion controller, within quinn.
    Quic,
    /// A callback of the driver port.
    Port,
}

/// For each fault, the number of passes until it panics. 0 means disarmed.
static LEFT: [AtomicU64; 6] = [const { AtomicU64::new(0) }; 6];

/// Lets the `nth` pass panic, counted from now; 0 disarms.
pub fn arm(fault: Fault, nth: u64) {
    LEFT[fault as usize].store(nth, Ordering::SeqCst);
}

/// Arms the fault named in [`VARIABLE`], if it is set.
pub(crate) fn arm_from_environment() {
    let Ok(value) = std::env::var(VARIABLE) else {
        return;
    };
    match parse(&value) {
        Some((fault, nth)) => {
            arm(fault, nth);
            tracing::warn!(fault = %value, "a fault is armed: this node is for tests");
        }
        None => tracing::error!(fault = %value, "an unknown fault was asked for"),
    }
}

fn parse(value: &str) -> Option<(Fault, u64)> {
    let (name, nth) = value.split_once(':')?;
    let fault = match name {
        "panic_read" => Fault::Read,
        "panic_write" => Fault::Write,
        "panic_link" => Fault::Link,
        "panic_quic" => Fault::Quic,
        "panic_port" => Fault::Port,
        "panic_gossip" => Fault::Gossip,
        _ => return None,
    };
    Some((fault, nth.parse().ok()?))
}

/// Counts one pass of an injection point, and panics if `fault` is due.
pub fn inject(fault: Fault) {
    // A count of 0 wraps to a number that no run uses up.
    let left = LEFT[fault as usize].fetch_sub(1, Ordering::SeqCst);
    assert!(left != 1, "{fault:?} on purpose");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pose_has_parts() {
        let whole = Pose {
            hello: Some(9),
            gossip: Some((7, 8)),
            features: Some(1 << 63),
            clock_ms: -1,
            forges: true,
        };
        assert_eq!(
            Pose::parse("hello:9,gossip:7-8,features:8000000000000000,clock:-1,record:forged"),
            Some(whole)
        );
        for bad in [
            "",
            "hello",
            "hello:x",
            "gossip:1",
            "features:g",
            "clock:now",
            "record:own",
            "hello:1,",
        ] {
            assert_eq!(Pose::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_fault_is_a_name_and_a_count() {
        assert_eq!(parse("panic_read:3"), Some((Fault::Read, 3)));
        assert_eq!(parse("panic_write:1"), Some((Fault::Write, 1)));
        assert_eq!(parse("panic_link:12"), Some((Fault::Link, 12)));
        assert_eq!(parse("panic_gossip:1"), Some((Fault::Gossip, 1)));
        for bad in [
            "",
            "panic_read",
            "panic_read:",
            "panic_read:x",
            "panic:1",
            "panic_read:-1",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
