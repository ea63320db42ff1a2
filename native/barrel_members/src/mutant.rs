// SPDX-License-Identifier: Apache-2.0

//! Deliberate protocol bugs, used to prove that the tests detect them.

/// The rule to break.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mutant {
    /// No rule is broken.
    #[default]
    None,
    /// A suspect refutes with a new incarnation instead of a new refutation number.
    RefuteByIncarnation,
    /// A node with a link to a suspect refutes for it.
    AnswerForSuspect,
    /// A failed probe becomes a suspicion without an indirect probe.
    NoIndirectProbe,
    /// An unreachable member stays unreachable even if it refutes.
    NoReturn,
}
