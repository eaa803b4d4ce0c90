//! Throughput in a simulation whose nodes each have a CPU and a link.

use std::time::Duration;

use layer_simulations::shard::throughput::{Benchmark, TxnMix};

/// Returns the rate, and how busy the busiest CPU and the busiest link were, in percent.
fn simulate(groups: u32, bandwidth: u64, duration: Duration) -> [f64; 3] {
    let mix = TxnMix { keys: 20_000, zipf: 0.0, writes: 2, cross: Some(0), span: 2 };
    let clients_per_group = 64;
    let warmup = duration / 2;
    let report =
        Benchmark { groups, clients_per_group, mix, bandwidth, warmup, duration, seed: 1 }.run();
    ["per_second", "cpu_percent", "busiest_link_percent"]
        .map(|name| report[name].as_f64().expect("a number"))
}

#[test]
fn cpu_limits_one_group_and_two_groups_are_twice_as_fast() {
    let [[one, cpu, link], [two, ..]] =
        [1, 2].map(|groups| simulate(groups, 1 << 30, Duration::from_millis(50)));
    assert!((95.0..=100.0).contains(&cpu) && link < 10.0, "CPU {cpu} %, link {link} %");
    assert!((1.8..2.2).contains(&(two / one)), "{one} and {two} per second");
}

/// The leader sends the two values of a transaction to two followers, which takes over 1 KiB.
#[test]
fn bandwidth_is_shared_by_all_messages_of_node() {
    let [rate, cpu, link] = simulate(1, 1000 << 10, Duration::from_secs(1));
    assert!((700.0..1000.0).contains(&rate), "{rate} per second");
    assert!(link > 95.0 && cpu < 20.0, "CPU {cpu} %, link {link} %");
}
