//! The tables of `docs/reference/performance.md`: what each compares, and with which parameters.

/// One table.
pub(super) struct Topic {
    pub(super) name: &'static str,
    /// The program that makes one measurement. If `None`, the topic runs `synod bench` instead.
    pub(super) program: Option<Program>,
    pub(super) sides: &'static [Side],
    /// Flags with lists of values. Each combination within one grid is a case, which is measured
    /// on all sides. The program gets all flags but [`ROUNDS`] and [`WITHOUT`].
    pub(super) grids: &'static [&'static str],
    /// The fields of the program's report that the table shows.
    pub(super) columns: &'static [&'static str],
    /// The fields that the table also divides by those of the last side.
    pub(super) ratios: &'static [&'static str],
}

impl Topic {
    /// Returns whether the topic measures the `synod` binary, with `synod bench` or from outside.
    pub(super) fn runs_synod(&self) -> bool {
        match self.program {
            Some(program) => program.feature == "stack",
            None => !self.runs_either_core(),
        }
    }

    /// Returns whether the topic runs [`EITHER_CORE`].
    pub(super) fn runs_either_core(&self) -> bool {
        self.sides.iter().any(|side| side.arguments.starts_with(EITHER_CORE))
    }
}

/// A program of `xtask/peers`.
#[derive(Clone, Copy)]
pub(super) struct Program {
    pub(super) name: &'static str,
    /// The cargo feature that the program needs.
    pub(super) feature: &'static str,
}

/// A compared system.
#[derive(Clone, Copy)]
pub(super) struct Side {
    pub(super) name: &'static str,
    /// The arguments that make the topic's program measure this system.
    pub(super) arguments: &'static str,
}

/// The flag for the number of rounds, which every grid has.
pub(super) const ROUNDS: &str = "--rounds";
/// The flag for a side that a grid leaves out.
pub(super) const WITHOUT: &str = "--without";
/// The arguments of a side that runs the example `scale` of `layer-simulations` instead of the topic's program.
pub(super) const SIMULATION: &str = "simulation";
/// A program of `tests/swaps`. A side whose arguments are this name and a consensus core runs `bench` on that core.
pub(super) const EITHER_CORE: &str = "paxos-or-raft";

const PEERS: Option<Program> = Some(Program { name: "peers", feature: "stack" });
const FAULTS: Option<Program> = Some(Program { name: "faults", feature: "stack" });
const EMBED: Option<Program> = Some(Program { name: "embed", feature: "embed" });
const RATE: &[&str] = &["per_second"];
const RATE_AND_LATENCY: &[&str] = &["per_second", "p50_ms", "p99_ms"];
const WITH_CPU: &[&str] = &["per_second", "p50_ms", "p99_ms", "server_cpu_us_per_op"];

pub(super) const TOPICS: &[Topic] = &[
    Topic {
        name: "etcd",
        program: PEERS,
        sides: &[
            Side { name: "synod", arguments: "--side synod --groups 1" },
            Side { name: "etcd", arguments: "--side etcd" },
        ],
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
            Side { name: "one-group", arguments: "--side synod --groups 1" },
            Side { name: "two-groups", arguments: "--side synod --groups 2" },
            Side { name: "postgres", arguments: "--side postgres" },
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
            Side { name: "rust-client", arguments: "--side synod --groups 1" },
            Side { name: "redis-port", arguments: "--side redis-port" },
            Side { name: "redis", arguments: "--side redis" },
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
            Side { name: "two-groups", arguments: "txn --cross 100" },
            Side { name: "classic", arguments: "txn --cross 100 --commit classic" },
            Side { name: "one-group", arguments: "txn --cross 0" },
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
        sides: &[Side {
            name: "synod",
            arguments: "txn --groups 8 --cross 100 --writes 8 --keys 1000000",
        }],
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
        sides: &[
            Side { name: "real", arguments: "txn --shards 256" },
            Side { name: "simulated", arguments: SIMULATION },
        ],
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
        sides: &[Side { name: "simulated", arguments: SIMULATION }],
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
        sides: &[
            Side { name: "two-groups", arguments: "contended --groups 2" },
            Side { name: "one-group", arguments: "contended --groups 1" },
        ],
        grids: &["--keys 10,1000,100000 --clients 64 --warmup 0.5s --duration 5s --rounds 3"],
        columns: RATE_AND_LATENCY,
        ratios: RATE,
    },
    Topic {
        name: "sharding",
        program: None,
        sides: &[
            Side { name: "sharded", arguments: "put --groups 1" },
            Side { name: "kvpaxos", arguments: "put --store kv" },
        ],
        // The warm-up covers the first snapshot, until which the nodes' memory grows.
        grids: &["--clients 256 --warmup 6s --duration 5s --rounds 5"],
        columns: WITH_CPU,
        ratios: RATE,
    },
    Topic {
        name: "shards",
        program: None,
        sides: &[
            Side { name: "4096-shards", arguments: "txn --shards 4096" },
            Side { name: "2-shards", arguments: "txn --shards 2" },
        ],
        grids: &["--groups 2 --clients 64 --warmup 0.5s --duration 5s --rounds 3"],
        columns: WITH_CPU,
        ratios: RATE,
    },
    Topic {
        name: "failover",
        program: FAULTS,
        sides: &[
            Side { name: "sharded", arguments: "--store shard" },
            Side { name: "kvpaxos", arguments: "--store kv" },
        ],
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
        sides: &[
            Side { name: "during", arguments: "--side during" },
            Side { name: "without", arguments: "--side without" },
        ],
        grids: &["--event move,rebuild --keys 100000 --size 256B --clients 64 \
                  --warmup 0.5s --duration 5s --rounds 3"],
        columns: &["events", "per_second", "p50_ms", "p99_ms"],
        ratios: RATE,
    },
    Topic {
        name: "growth",
        program: FAULTS,
        sides: &[Side { name: "synod", arguments: "--event growth" }],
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
            Side { name: "ezraft", arguments: "--side ezraft" },
            Side { name: "ezraft-memory", arguments: "--side ezraft-memory" },
            Side { name: "paxosrsm", arguments: "--side paxosrsm" },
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
        sides: &[
            Side { name: "paxos", arguments: "--side paxos" },
            Side { name: "paxosrsm", arguments: "--side paxosrsm" },
        ],
        grids: &["--workload failover --duration 10s --rounds 3"],
        columns: &["events", "min_ms", "p50_ms", "max_ms"],
        ratios: &["p50_ms"],
    },
    Topic {
        name: "raft",
        program: None,
        sides: &[
            Side { name: "paxos", arguments: "paxos-or-raft paxos" },
            Side { name: "raft-rs", arguments: "paxos-or-raft raft" },
        ],
        grids: &[
            "--workload put,get --clients 1,64 --store kv --warmup 1s --duration 5s --rounds 5",
        ],
        columns: WITH_CPU,
        ratios: RATE,
    },
    Topic {
        name: "core",
        program: Some(Program { name: "core", feature: "core" }),
        sides: &[
            Side { name: "synod", arguments: "--side synod" },
            Side { name: "raft-rs", arguments: "--side raft-rs" },
            Side { name: "omnipaxos", arguments: "--side omnipaxos" },
        ],
        grids: &["--replicas 3 --window 1,100 --batch 1 --size 64B --duration 5s --rounds 3"],
        columns: &["per_second", "messages_per_entry"],
        ratios: RATE,
    },
];
