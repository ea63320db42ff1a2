// SPDX-License-Identifier: Apache-2.0

//! How often a node checks the signature of a record.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::net::{Net, ToyKeys, key_of};
use barrel_node::{Config, KeyTrust, Keys, NodeId, PublicKey, RecordClaims, Signature};

struct CountingKeys {
    keys: ToyKeys,
    checks: Arc<AtomicUsize>,
}

impl Keys for CountingKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        self.keys.sign(bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool {
        self.checks.fetch_add(1, Ordering::Relaxed);
        self.keys.verify(key, bytes, signature)
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        self.keys.id(key)
    }

    fn apply_vouchers(&self, claims: &RecordClaims) -> Vec<NodeId> {
        self.keys.apply_vouchers(claims)
    }

    fn key_trust(&self, name: &str, key: &PublicKey) -> KeyTrust {
        self.keys.key_trust(name, key)
    }
}

#[test]
fn a_node_checks_the_record_of_each_member_once() {
    const COUNT: u8 = 30;
    let (mut net, checks) = (Net::default(), Arc::new(AtomicUsize::new(0)));
    let start = |number| {
        let keys = CountingKeys {
            keys: ToyKeys(key_of(number)),
            checks: Arc::clone(&checks),
        };
        let name = format!("n{number}@host");
        net.start_with(number, &name, 1, Config::default(), Arc::new(keys))
    };
    let ids: Vec<NodeId> = (1..=COUNT).map(start).collect();
    for id in &ids[1..] {
        net.join(*id, ids[0]);
    }
    net.run(Duration::from_secs(30));
    assert_eq!(checks.load(Ordering::Relaxed), ids.len() * (ids.len() - 1));
}
