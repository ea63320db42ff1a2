// SPDX-License-Identifier: Apache-2.0

//! Member status, claims about it, and their order of precedence.

/// The highest refutation number accepted. A member that reaches it starts a new incarnation, so
/// every accepted suspicion can be refuted. At one refutation per second that takes half a year.
pub const MAX_REFUTATION_SEQ: u32 = (1 << 24) - 1;

/// The refutation number in the `Left` claim about a member that an operator has given up.
const FORGOTTEN_SEQ: u32 = MAX_REFUTATION_SEQ - 1;

/// The status of a member, in ascending precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Status {
    /// The default.
    Alive,
    /// A node lost contact with it, and it has not refuted that yet.
    Suspect,
    /// It did not refute in time. Its entries are hidden but kept.
    Unreachable,
    /// It left the cluster. Final for the incarnation, whatever the refutation number.
    Left,
}

/// A statement about the status of a member, gossiped between nodes.
///
/// The derived order is only for map keys; [`supersedes`](Self::supersedes) gives the precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim<P> {
    /// The member that the claim is about.
    pub member: P,
    /// The incarnation that the claim is about.
    pub incarnation: u64,
    /// The refutation number within that incarnation. Only the member itself raises it.
    pub refutation_seq: u32,
    /// The claimed status.
    pub status: Status,
}

impl<P> Claim<P> {
    /// The precedence: incarnation, then `Left`, then refutation number, then status.
    fn rank(&self) -> (u64, bool, u32, Status) {
        let left = self.status == Status::Left;
        (self.incarnation, left, self.refutation_seq, self.status)
    }

    /// Returns the suspicion with the numbers of this claim.
    pub(crate) fn into_suspicion(self) -> Self {
        Self {
            status: Status::Suspect,
            ..self
        }
    }

    /// Returns the `Left` claim for a member whose record has expired. It has the refutation number
    /// that no member uses, so each node to which it is passed distinguishes it from a leave.
    pub(crate) fn into_expiry(self) -> Self {
        Self {
            refutation_seq: MAX_REFUTATION_SEQ,
            status: Status::Left,
            ..self
        }
    }

    /// Returns the `Left` claim for a member that an operator gives up. Its refutation number marks it too.
    pub(crate) fn into_forgetting(self) -> Self {
        Self {
            refutation_seq: FORGOTTEN_SEQ,
            status: Status::Left,
            ..self
        }
    }

    /// Whether the member was given up or its record has expired, so that it may still run.
    pub(crate) fn is_forgetting(&self) -> bool {
        self.status == Status::Left && self.refutation_seq >= FORGOTTEN_SEQ
    }

    /// Whether the member has left or was forgotten. One whose record has expired may still run.
    pub fn is_leave(&self) -> bool {
        self.status == Status::Left && self.refutation_seq != MAX_REFUTATION_SEQ
    }

    /// Whether this claim takes precedence over `other`, which is about the same member.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(incarnation: u64, refutation_seq: u32, status: Status) -> Claim<u8> {
        Claim {
            member: 1,
            incarnation,
            refutation_seq,
            status,
        }
    }

    #[test]
    fn precedence_is_incarnation_then_refutation_then_status() {
        let rising = [
            claim(1, 0, Status::Alive),
            claim(1, 0, Status::Suspect),
            claim(1, 0, Status::Unreachable),
            claim(1, 1, Status::Alive),
            claim(1, 9, Status::Unreachable),
            claim(1, 0, Status::Left),
            claim(2, 0, Status::Alive),
        ];
        for (at, newer) in rising.iter().enumerate() {
            assert!(!newer.supersedes(newer));
            for older in &rising[..at] {
                assert!(newer.supersedes(older), "{newer:?} over {older:?}");
                assert!(!older.supersedes(newer), "{older:?} over {newer:?}");
            }
        }
    }
}
