//! The tables of `docs/performance.md`: what each compares, and with which parameters.

/// One table.
pub(super) struct Topic {
    pub(super) name: &'static str,
    /// The cargo feature with which `xtask/peers` builds the program `name`. If `None`, the topic
    /// runs `synod bench` instead.
    pub(super) feature: Option<&'static str>,
    /// The name and the arguments of each compared system. The table divides the first one's rate
    /// by each other's.
    pub(super) sides: &'static [(&'static str, &'static str)],
    /// Flags with lists of values. Each combination within one grid is a row.
    pub(super) grids: &'static [&'static str],
    /// The fields of the program's report that the table shows beside `per_second`.
    pub(super) columns: &'static [&'static str],
}

const STORE_COLUMNS: &[&str] =
    &["p50_ms", "p99_ms", "server_cpu_us_per_op", "client_cpu_us_per_op"];

pub(super) const TOPICS: &[Topic] = &[
    Topic {
        name: "peers",
        feature: Some("stack"),
        sides: &[("synod", "--side synod"), ("etcd", "--side etcd")],
        grids: &[
            "--op put,get,lease-get --clients 1,16,64,256 --size 256B --keys 10000 --warmup 1.5s --duration 4s",
        ],
        columns: STORE_COLUMNS,
    },
    Topic {
        name: "core",
        feature: Some("core"),
        sides: &[("synod", "--side synod"), ("omnipaxos", "--side omnipaxos")],
        grids: &[
            "--replicas 3,5 --window 1,100 --batch 1 --size 64B --duration 0.2s",
            "--replicas 3 --window 1,100 --batch 1 --size 1024B --duration 0.2s",
            "--replicas 3 --window 1000 --batch 100 --size 64B,1024B --duration 0.2s",
        ],
        columns: &["messages_per_entry"],
    },
    Topic {
        name: "wal",
        feature: Some("stack"),
        sides: &[("wal", "--side wal"), ("append", "--side append"), ("zeroed", "--side zeroed")],
        grids: &["--size 256B,4096B --writers 1,16,64 --warmup 0.2s --duration 0.7s"],
        columns: &["records_per_sync"],
    },
    Topic {
        name: "swaps",
        feature: Some("swaps"),
        sides: &[("synod", "--side synod"), ("raft", "--side raft"), ("redb", "--side redb")],
        grids: &["--op put,txn --clients 1,64 --warmup 1s --duration 2s"],
        columns: &["p50_ms", "p99_ms"],
    },
    Topic {
        name: "rpc",
        feature: Some("stack"),
        sides: &[("net", "--side net"), ("tarpc", "--side tarpc")],
        grids: &["--size 64B,1024B --in-flight 1,16,64,256 --warmup 0.2s --duration 0.7s"],
        columns: &["p50_ms", "p99_ms", "cpu_us_per_op"],
    },
    Topic {
        name: "pb",
        feature: None,
        sides: &[("pair", "--store pb"), ("memory", "--store pb --in-memory"), ("paxos", "put")],
        grids: &["--clients 1,64 --duration 3s"],
        columns: STORE_COLUMNS,
    },
    Topic {
        name: "shards",
        feature: None,
        sides: &[("put", "put"), ("txn", "txn")],
        grids: &[
            "--round-trip 0ms,2ms --shards 2,256,1024,4096 --groups 2 --clients 64 --duration 3s",
        ],
        columns: STORE_COLUMNS,
    },
    Topic {
        name: "groups",
        feature: None,
        sides: &[("colocated", "put --colocated"), ("separate", "put")],
        grids: &["--round-trip 0ms,2ms --groups 1,2,4,8 --clients 256 --duration 3s"],
        columns: STORE_COLUMNS,
    },
    Topic {
        name: "txn",
        feature: None,
        sides: &[
            ("votes", "txn"),
            ("classic", "txn --commit classic"),
            ("colocated", "txn --colocated"),
        ],
        grids: &[
            "--clients 1 --round-trip 0ms,2ms --cross 0,100 --groups 2 --duration 3s",
            "--clients 64 --round-trip 0ms,2ms --cross 0,10,50,100 --groups 2 --duration 3s",
        ],
        columns: STORE_COLUMNS,
    },
    Topic {
        name: "lock",
        feature: None,
        sides: &[("lock", "lock")],
        grids: &["--keys 10000,1 --clients 1,64 --duration 3s"],
        columns: STORE_COLUMNS,
    },
];
