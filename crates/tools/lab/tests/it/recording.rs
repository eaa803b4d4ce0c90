//! A failing simulation, from the command that it prints to its page.

use std::{fs, time::Duration};

use lab::Assets;
use layer_simulations::{
    kv::{random_run::run_kv, script::KvCluster},
    pb::random_run::run_pb,
    shard::random_run::run_transactions,
    sim_cluster::put,
};
use protocol::NodeId;
use serde_json::Value;

/// The tests below run this in a process of its own.
#[test]
#[ignore = "it fails on purpose"]
fn node_forgets_its_log() {
    if std::env::var_os("SYNOD_RECORDING").or(std::env::var_os("MUST_FAIL")).is_none() {
        return;
    }
    simulator::seeds(1, |seed| {
        let mut cluster = KvCluster::reliable(1, seed);
        let client = cluster.add_client(&[1]);
        cluster.execute(client, put("x", "1"));
        cluster.world.replace_log(NodeId(1), Vec::new());
        cluster.restart(1);
        cluster.execute(client, put("x", "2"));
        cluster.run_for(Duration::from_secs(1));
    });
}

const FAILING: &str = "recording::node_forgets_its_log";

#[test]
fn failing_simulation_prints_the_command_that_opens_it() {
    let simulator::TestRun { has_passed, printed } = simulator::run_test(FAILING, "MUST_FAIL", "1");
    let command = format!("cargo xtask replay -p lab {FAILING} --seed 0 ");
    let opens_lab = |line: &&str| line.contains(&command) && line.ends_with(" --lab");
    assert!(!has_passed && printed.lines().filter(opens_lab).count() == 1, "{printed}");
}

#[test]
fn recording_ends_with_the_event_that_fails() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert!(
        !simulator::run_test(FAILING, "SYNOD_RECORDING", file.path().to_str().unwrap()).has_passed
    );
    let recording: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let frames = recording["frames"].as_array().unwrap().iter();
    let sentences: Vec<_> =
        frames.map(|frame| frame["event"]["sentence"].as_str().unwrap()).collect();
    let restart = sentences.iter().position(|sentence| *sentence == "n1 is restarted.").unwrap();
    assert!(
        sentences[..restart].iter().any(|sentence| sentence.contains("“put x 1”")),
        "{sentences:?}"
    );
    assert!(sentences[sentences.len() - 1].starts_with("n1 finishes a sync"), "{sentences:?}");
    let page = lab::export("failed", recording, Assets::Inline);
    assert!(page.contains(r#""invariant":{"meaning":"all nodes decide"#));
    assert!(page.contains(r#""name":"agreement"}"#));
}

#[test]
#[ignore = "a part of the next test"]
fn hashes_are_printed() {
    let runs = [run_kv(3), run_pb(3), run_transactions(3)];
    println!("hashes {:?}", runs.map(|(_, hash)| hash));
}

#[test]
fn recording_does_not_change_a_run() {
    let hashes = |variable| {
        let printed =
            simulator::run_test("recording::hashes_are_printed", variable, "/dev/null").printed;
        let (_, hashes) = printed.split_once("hashes [").expect(&printed);
        hashes.lines().next().unwrap().to_owned()
    };
    assert_eq!(hashes("SYNOD_RECORDING"), hashes("UNUSED"));
}
