//! The words that the program replaces in the errors of the layers are still the layers' words.

use std::fs;

use net::{Denied, Role};
use synod::NEXT_STEPS;

/// The files with those errors, below `crates`. Several of the errors cannot be created from outside.
const FILES: [&str; 9] = [
    "base/net/src/handshake.rs",
    "base/net/src/rpc.rs",
    "base/net/src/tls/certificates.rs",
    "base/net/src/tls/stream.rs",
    "wal/src/error.rs",
    "viewservice/src/message.rs",
    "paxos/src/production/notice.rs",
    "paxosrsm/src/core/snapshots.rs",
    "shardmaster/src/command.rs",
];

#[test]
fn each_general_next_step_is_in_an_error_of_a_layer() {
    let mut texts = FILES.map(|file| fs::read_to_string(format!("../../{file}")).unwrap()).to_vec();
    texts.extend(Role::ALL.map(|role| Denied(role).to_string()));

    for step in NEXT_STEPS {
        let is_used = texts.iter().any(|text| text.contains(step.general));
        assert!(is_used, "no layer says {:?} any more: update its entry", step.general);
    }
}

/// A text can be replaced twice, as when a node's error is quoted by a command.
#[test]
fn no_specific_next_step_is_replaced_again() {
    for step in NEXT_STEPS {
        let is_replaced = NEXT_STEPS.iter().any(|other| step.specific.contains(other.general));
        assert!(!is_replaced, "{step:?}");
    }
}
