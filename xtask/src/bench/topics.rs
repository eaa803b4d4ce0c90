//! The tables of `docs/reference/performance.md`: what each compares, and with which parameters.

/// One table.
pub(super) struct Topic {
    pub(super) name: &'static str,
    /// The program of `xtask/peers` that makes one measurement, and the cargo feature that it
    /// needs. If `None`, the topic runs `synod bench` instead.
    pub(super) program: Option<(&'static str, &'static str)>,
    /// The name and the arguments of each compared system.
    pub(super) sides: &'static [(&'static str, &'static str)],
    /// Flags with lists of values. Each combination within one grid is a case, which is measured
    /// on all sides. The program gets all flags but [`ROUNDS`] and [`WITHOUT`].
    pub(super) grids: &'static [&'static str],
    /// The fields of the program's report that the table shows.
    pub(super) columns: &'static [&'static str],
    /// The fields that the table also divides by those of the last side.
    pub(super) ratios: &'static [&'static str],
}

/// The flag for the number of rounds, which every grid has.
pub(super) const ROUNDS: &str = "--rounds";
/// The flag for a side that a grid leaves out.
pub(super) const WITHOUT: &str = "--without";
/// The arguments of a side that runs the example `scale` of `layer-suites` instead of the topic's program.
pub(super) const SIMULATION: &str = "simulation";

const PEERS: Option<(&str, &str)> = Some(("peers", "stack"));
const FAULTS: Option<(&str, &str)> = Some(("faults", "stack"));
const EMBED: Option<(&str, &str)> = Some(("embed", "embed"));
const RATE: &[&str] = &["per_second"];
const RATE_AND_LATENCY: &[&str] = &["per_second", "p50_ms", "p99_ms"];
const WITH_CPU: &[&str] = &["per_second", "p50_ms", "p99_ms", "server_cpu_us_per_op"];

pub(super) const TOPICS: &[Topic] = &[
    Topic {
        name: "etcd",
        program: PEERS,
        sides: &[("synod", "--side synod --groups 1"), ("etcd", "--side etcd")],
        grids: &[
            "--workload put --clients 1,64 --size 256B --keys 10000 \
             --warmup 0.5s --duration 5s --rounds 3",
            "--workload get --clients 64 --size 256B --keys 10000 \
             --warmup 0.5s --duration 5s --rounds 3",
        ],
        columns: RATE_AND_LATENCY,
        ratios: RATE,
    },
    Topic {
        name: "postgres",
        program: PEERS,
        sides: &[
            ("one-group", "--side synod --groups 1"),
            ("two-groups", "--side synod --groups 2"),
            ("postgres", "--side postgres"),
        ],
        grids: &[
            "--workload txn --keys 10000 --clients 1 --size 256B \
             --warmup 0.5s --duration 5s --rounds 3 --without two-groups",
            "--workload txn --keys 10000 --clients 64 --size 256B \
             --warmup 0.5s --duration 5s --rounds 5",
            "--workload contended --keys 1000 --clients 64 --size 256B \
             --warmup 0.5s --duration 5s --rounds 5 --without one-group",
        ],
        columns: RATE_AND_LATENCY,
        ratios: RATE,
    },
    Topic {
        name: "redis",
        program: PEERS,
        sides: &[
            ("rust-client", "--side synod --groups 1"),
            ("redis-port", "--side redis-port"),
            ("redis", "--side redis"),
        ],
        grids: &[
            "--workload put,get --keys 100000 --pipeline 1 --nodes 1 --clients 64 --size 256B \
             --warmup 0.5s --duration 5s --rounds 3",
            "--workload put,get --keys 100000 --pipeline 16 --nodes 1 --clients 64 --size 256B \
             --warmup 0.5s --duration 5s --rounds 3 --without rust-client",
            "--workload incr,script --keys 1,100000 --pipeline 1 --nodes 3 --clients 51 --size 256B \
             --warmup 0.5s --duration 5s --rounds 3 --without rust-client",
        ],
        columns: RATE,
        ratios: RATE,
    },
    Topic {
        name: "txn",
        program: None,
        sides: &[
            ("two-groups", "txn --cross 100"),
            ("classic", "txn --cross 100 --commit classic"),
            ("one-group", "txn --cross 0"),
        ],
        grids: &[
            "--round-trip 0ms --clients 1 --groups 2 \
             --warmup 0.5s --duration 5s --rounds 5 --without classic",
            "--round-trip 0ms --clients 64 --groups 2 \
             --warmup 0.5s --duration 5s --rounds 3 --without classic",
            "--round-trip 2ms --clients 1,64 --groups 2 --warmup 0.5s --duration 5s --rounds 3",
        ],
        columns: WITH_CPU,
        ratios: RATE_AND_LATENCY,
    },
    Topic {
        name: "span",
        program: None,
        sides: &[("synod", "txn --groups 8 --cross 100 --writes 8 --keys 1000000")],
        grids: &[
            "--round-trip 2ms --clients 1 --span 1,2,4,8 --warmup 0.5s --duration 5s --rounds 3",
            "--round-trip 0ms --clients 64 --span 1,2,4,8 --warmup 0.5s --duration 5s --rounds 3",
        ],
        columns: WITH_CPU,
        ratios: &[],
    },
    Topic {
        name: "scale",
        program: None,
        // With `--shards` the nodes run `synod serve`, so the narrow links carry only the groups' traffic,
        // as in the simulation.
        sides: &[("real", "txn --shards 256"), ("simulated", SIMULATION)],
        grids: &[
            "--zipf 0,0.99 --cross 0 --groups 1,2,4,8 --bandwidth 128KiB --clients-per-group 16 \
             --keys 1000000 --warmup 1s --duration 5s --rounds 3",
            "--zipf 0 --cross 10,100 --groups 2,8 --bandwidth 128KiB --clients-per-group 16 \
             --keys 1000000 --warmup 1s --duration 5s --rounds 3",
            "--zipf 0.99 --cross 10 --groups 2,8 --bandwidth 128KiB --clients-per-group 16 \
             --keys 1000000 --warmup 1s --duration 5s --rounds 3",
        ],
        columns: &["per_second", "p50_ms", "busiest_link_percent", "cpu_percent"],
        ratios: RATE,
    },
    Topic {
        name: "scale-sim",
        program: None,
        sides: &[("simulated", SIMULATION)],
        grids: &[
            "--zipf 0,0.99 --cross 0 --groups 1,2,4,8,16,32,64 --clients-per-group 128 \
             --keys 1000000 --warmup 100ms --duration 100ms --rounds 1",
            "--zipf 0,0.99 --cross 10,100 --groups 2,4,16,64 --clients-per-group 128 \
             --keys 1000000 --warmup 100ms --duration 100ms --rounds 1",
        ],
        columns: &[
            "per_second",
            "per_second_per_group",
            "p50_ms",
            "p99_ms",
            "hottest_group_percent",
            "cpu_percent",
            "shardmaster_cpu_percent",
        ],
        ratios: &[],
    },
    Topic {
        name: "contention",
        program: None,
        sides: &[("two-groups", "contended --groups 2"), ("one-group", "contended --groups 1")],
        grids: &["--keys 10,1000,100000 --clients 64 --warmup 0.5s --duration 5s --rounds 3"],
        columns: RATE_AND_LATENCY,
        ratios: RATE,
    },
    Topic {
        name: "sharding",
        program: None,
        sides: &[("sharded", "put --groups 1"), ("kvpaxos", "put --store kv")],
        // The warm-up covers the first snapshot, until which the nodes' memory grows.
        grids: &["--clients 256 --warmup 6s --duration 5s --rounds 5"],
        columns: WITH_CPU,
        ratios: RATE,
    },
    Topic {
        name: "shards",
        program: None,
        sides: &[("4096-shards", "txn --shards 4096"), ("2-shards", "txn --shards 2")],
        grids: &["--groups 2 --clients 64 --warmup 0.5s --duration 5s --rounds 3"],
        columns: WITH_CPU,
        ratios: RATE,
    },
    Topic {
        name: "failover",
        program: FAULTS,
        sides: &[("sharded", "--store shard"), ("kvpaxos", "--store kv")],
        grids: &[
            "--event kill --keys 0 --size 256B --duration 5s --rounds 5",
            "--event pause --keys 0 --size 256B --duration 15s --rounds 5",
        ],
        columns: &["events", "p50_ms", "p90_ms", "max_ms"],
        ratios: &[],
    },
    Topic {
        name: "transfers",
        program: FAULTS,
        sides: &[("during", "--side during"), ("without", "--side without")],
        grids: &["--event move,rebuild --keys 100000 --size 256B --clients 64 \
                  --warmup 0.5s --duration 5s --rounds 3"],
        columns: &["events", "per_second", "p50_ms", "p99_ms"],
        ratios: RATE,
    },
    Topic {
        name: "growth",
        program: FAULTS,
        sides: &[("synod", "--event growth")],
        grids: &["--keys 100000,1000000,10000000 --size 100B --clients 16 \
                  --warmup 3s --duration 10s --rounds 3"],
        columns: &[
            "memory_mib",
            "redis_mib",
            "memory_over_redis",
            "disk_mib",
            "slowest_put_ms",
            "restart_s",
            "rebuild_s",
        ],
        ratios: &[],
    },
    Topic {
        name: "ezraft",
        program: EMBED,
        sides: &[
            ("ezraft", "--side ezraft"),
            ("ezraft-memory", "--side ezraft-memory"),
            ("paxosrsm", "--side paxosrsm"),
        ],
        grids: &[
            "--workload write --clients 1,64 --size 64B --warmup 0.5s --duration 5s --rounds 3",
            "--workload read --clients 1 --size 64B \
             --warmup 0.5s --duration 5s --rounds 3 --without ezraft-memory",
        ],
        columns: RATE_AND_LATENCY,
        ratios: RATE,
    },
    Topic {
        name: "paxos-failover",
        program: EMBED,
        sides: &[("paxos", "--side paxos"), ("paxosrsm", "--side paxosrsm")],
        grids: &["--workload failover --duration 10s --rounds 3"],
        columns: &["events", "min_ms", "p50_ms", "max_ms"],
        ratios: &["p50_ms"],
    },
    Topic {
        name: "core",
        program: Some(("core", "core")),
        sides: &[
            ("synod", "--side synod"),
            ("raft-rs", "--side raft-rs"),
            ("omnipaxos", "--side omnipaxos"),
        ],
        grids: &["--replicas 3 --window 1,100 --batch 1 --size 64B --duration 5s --rounds 3"],
        columns: &["per_second", "messages_per_entry"],
        ratios: RATE,
    },
];
