//! Rules that inject faults into single messages.
//!
//! A link is ordered and reliable while it is up, so packet faults appear only as delays and
//! resets. Loss, duplication and reordering of whole messages cannot happen to a real node. They
//! model what a hostile peer could do.

use std::time::Duration;

use super::machine::NodeNo;
use super::rng::SimRng;

/// Probabilities are given in parts per million.
pub const PPM: u32 = 1_000_000;

/// A set of nodes.
#[derive(Clone, Debug)]
pub enum NodeSet {
    /// All nodes.
    All,
    /// These, in ascending order.
    These(Vec<NodeNo>),
}

impl NodeSet {
    fn has(&self, node: NodeNo) -> bool {
        match self {
            Self::All => true,
            Self::These(nodes) => nodes.binary_search(&node).is_ok(),
        }
    }
}

/// The fault that a rule injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The link fails and the message is lost.
    Reset,
    /// The message is lost and the link stays up.
    Drop,
    /// The message arrives twice.
    Duplicate,
    /// The message and all later ones are delayed, as by a retransmission.
    Late(Duration),
    /// The message is delayed, and later ones may overtake it.
    Deliver(Duration),
}

/// Injects a fault into some of the matching messages.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The senders.
    pub from: NodeSet,
    /// The receivers.
    pub to: NodeSet,
    /// The message kind, or `None` for all.
    pub kind: Option<usize>,
    /// The probability, per million.
    pub ppm: u32,
    /// The fault.
    pub act: Fault,
}

impl Rule {
    /// A rule for all messages.
    #[must_use]
    pub fn everywhere(ppm: u32, act: Fault) -> Self {
        Self {
            from: NodeSet::All,
            to: NodeSet::All,
            kind: None,
            ppm,
            act,
        }
    }
}

/// The result of applying the rules to a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleOutcome {
    /// No fault.
    Pass,
    /// The fault of the first rule that hit.
    Hit(Fault),
}

pub(crate) fn apply_rules(
    rules: &[Rule],
    rng: &mut SimRng,
    from: NodeNo,
    to: NodeNo,
    kind: usize,
) -> RuleOutcome {
    for rule in rules {
        let matches =
            rule.from.has(from) && rule.to.has(to) && rule.kind.is_none_or(|one| one == kind);
        if matches && rng.happens(rule.ppm) {
            return RuleOutcome::Hit(rule.act);
        }
    }
    RuleOutcome::Pass
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_rule_that_hits_decides() {
        let rules = [
            Rule {
                from: NodeSet::These(vec![1, 3]),
                ..Rule::everywhere(PPM, Fault::Drop)
            },
            Rule {
                kind: Some(7),
                ..Rule::everywhere(PPM, Fault::Reset)
            },
        ];
        let mut rng = SimRng::new(1);
        let mut outcome = |from, kind| apply_rules(&rules, &mut rng, from, 2, kind);
        assert_eq!(outcome(3, 7), RuleOutcome::Hit(Fault::Drop));
        assert_eq!(outcome(2, 7), RuleOutcome::Hit(Fault::Reset));
        assert_eq!(outcome(2, 6), RuleOutcome::Pass);
    }

    #[test]
    fn a_rule_hits_with_its_probability() {
        let rules = [Rule::everywhere(PPM / 50, Fault::Drop)];
        let mut rng = SimRng::new(1);
        let hit = (0..100_000)
            .filter(|_| apply_rules(&rules, &mut rng, 0, 1, 0) != RuleOutcome::Pass)
            .count();
        assert!(
            (1_900..2_100).contains(&hit),
            "{hit} of 100,000 are not 2 %"
        );
    }
}
