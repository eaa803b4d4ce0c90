//! The parts of the input are the records of a log, from which every core recovers.

#![no_main]

use std::fmt::Debug;

use fuzz::{SEPARATOR, golden};
use paxos::{Slot, StoredRecord, core::Paxos, raw_node::RawNode};
use protocol::{
    Lsn, NodeId,
    record::{self, RecordError},
};
use serde::de::DeserializeOwned;

const ME: NodeId = NodeId(1);
/// The largest number of consecutive golden lines in a seed.
const MAX_SEED_RECORDS: usize = 6;

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    fuzz::mutate(data, size, max_size, seed)
});

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    let log: Vec<_> = fuzz::parts(input).into_iter().map(Vec::from).collect();
    let paxos = || paxos::Config::new(ME, [1, 2, 3].map(NodeId));
    replay(&log, |records| Paxos::recover(paxos(), 0, Slot(0), records));
    let explicit = paxos::Config::explicit(ME, [1, 2, 3].map(NodeId));
    replay(&log, |records| Paxos::recover(explicit, 0, Slot(0), records));
    replay(&log, |records| paxosrsm::single_node::SingleNode::recover(ME, Slot(0), records));
    replay(&log, viewservice::ViewService::recover);
    let pbservice = pbservice::Config::new(ME, "host:1").durable();
    replay(&log, |records| pbservice::Replica::recover(pbservice, records));

    let stored = log.into_iter().zip(1..).map(|(data, number)| StoredRecord { number, data });
    _ = RawNode::<()>::open(paxos::Config { seed: Some(0), ..paxos() }, stored.collect(), paxos::Applied::NOTHING);
});

/// Also prints the records, as `synod wal` does.
fn replay<R: DeserializeOwned + Debug, T>(
    log: &[Vec<u8>],
    recover: impl FnOnce(Vec<(Lsn, R)>) -> T,
) {
    _ = record::replay(Lsn(1), log.to_vec(), |records| {
        recover(records.inspect(|record| _ = format!("{record:?}")).collect())
    });
}

fn init() {
    let mut lines =
        ["paxos", "paxosrsm", "viewservice", "pbservice"].map(|layer| golden(layer, "")).concat();
    for item in
        golden("pbservice", "").iter().filter_map(|line| paxosrsm::state_machine::decode(line))
    {
        record::encode(&pbservice::Record::Items(vec![item]), lines.push_mut(Vec::new()));
    }
    lines.retain(|line| !matches!(record::decode::<()>(line), Err(RecordError::Version(_))));

    let runs = (1..=MAX_SEED_RECORDS).flat_map(|count| lines.windows(count));
    let pairs = lines.iter().flat_map(|a| lines.iter().map(move |b| [a, SEPARATOR, b].concat()));
    fuzz::seed("records", runs.map(|records| records.join(SEPARATOR)).chain(pairs));
}
