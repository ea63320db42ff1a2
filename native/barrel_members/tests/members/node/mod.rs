// SPDX-License-Identifier: Apache-2.0

//! A test harness for a single node with key 0.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::time::Duration;

use barrel_members::{
    Claim, ClaimOutcome, Config, Event, Members, Message, Output, RecordSummary, Status,
};

pub(crate) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn summary(name: &str, incarnation: u64, seq: u64) -> RecordSummary {
    RecordSummary {
        name: name.into(),
        incarnation,
        seq,
        ttl: secs(3_600),
        pinned: false,
    }
}

/// A claim about incarnation 1.
pub(crate) fn claim(member: u32, refutation_seq: u32, status: Status) -> Claim<u32> {
    Claim {
        member,
        incarnation: 1,
        refutation_seq,
        status,
    }
}

pub(crate) struct TestNode {
    pub(crate) now: Duration,
    pub(crate) members: Members<u32>,
}

impl TestNode {
    /// Node 0 in a cluster of `members` nodes, whose records it has just received.
    pub(crate) fn with_members(members: u32) -> Self {
        Self::with(members, Config::default())
    }

    pub(crate) fn with(members: u32, config: Config) -> Self {
        let mut node = Self {
            now: Duration::ZERO,
            members: Members::new(0, "n0", 1, config, 7),
        };
        for id in 1..members {
            let summary = summary(&format!("n{id}"), 1, 1);
            assert_eq!(node.members.handle_record(node.now, id, summary), Ok(()));
        }
        node.outputs();
        node
    }

    pub(crate) fn outputs(&mut self) -> Vec<Output<u32>> {
        std::iter::from_fn(|| self.members.poll_output()).collect()
    }

    /// Drains the outputs and returns the broadcast claims.
    pub(crate) fn broadcasts(&mut self) -> Vec<Claim<u32>> {
        let outputs = self.outputs().into_iter();
        outputs
            .filter_map(|output| match output {
                Output::Broadcast(claim) => Some(claim),
                _ => None,
            })
            .collect()
    }

    pub(crate) fn events(&mut self) -> Vec<Event<u32>> {
        events(self.outputs())
    }

    /// Like [`Self::advance`], but each probe that begins meanwhile reaches its member. Returns the
    /// other outputs.
    pub(crate) fn wait(&mut self, time: Duration) -> Vec<Output<u32>> {
        let mut emitted = self.advance_with(time, |node, member| {
            node.members.handle_dial_answered(node.now, member);
        });
        emitted.retain(|output| !matches!(output, Output::Probe(_)));
        emitted
    }

    /// Advances by `time`, handling each timeout. No probe gets a result. Returns the outputs.
    pub(crate) fn advance(&mut self, time: Duration) -> Vec<Output<u32>> {
        self.advance_with(time, |_, _| {})
    }

    fn advance_with(&mut self, time: Duration, on_probe: fn(&mut Self, u32)) -> Vec<Output<u32>> {
        let end = self.now + time;
        let mut emitted = self.outputs();
        while let Some(at) = self.members.poll_timeout().filter(|&at| at <= end) {
            assert!(at > self.now || self.now.is_zero(), "time goes on");
            self.now = self.now.max(at);
            self.members.handle_timeout(self.now);
            for output in self.outputs() {
                if let Output::Probe(member) = output {
                    on_probe(self, member);
                }
                emitted.push(output);
            }
            emitted.extend(self.outputs());
        }
        self.now = end;
        emitted
    }

    pub(crate) fn up(&mut self, peer: u32) {
        self.members.handle_link_up(self.now, peer);
    }

    /// Fails the link to `peer` and the redial that follows.
    pub(crate) fn fail_link(&mut self, peer: u32) {
        self.members.handle_link_lost(self.now, peer, true);
        self.outputs();
        self.members.handle_dial_failed(self.now, peer);
    }

    pub(crate) fn receive_claim(&mut self, from: u32, claim: Claim<u32>) -> ClaimOutcome {
        self.members.handle_claim(self.now, from, claim)
    }

    pub(crate) fn receive_direct(&mut self, from: u32, claim: Claim<u32>) {
        let msg = Message::DirectClaim(claim);
        assert_eq!(self.members.handle_message(self.now, from, msg), Ok(()));
    }

    pub(crate) fn status(&self, member: u32) -> Option<Status> {
        Some(self.members.state(member)?.status)
    }
}

pub(crate) fn events(outputs: Vec<Output<u32>>) -> Vec<Event<u32>> {
    let events = outputs.into_iter();
    events
        .filter_map(|output| match output {
            Output::Event(event) => Some(event),
            _ => None,
        })
        .collect()
}

pub(crate) fn direct_claim(claim: Claim<u32>) -> Output<u32> {
    Output::Send {
        to: claim.member,
        msg: Message::DirectClaim(claim),
    }
}
