//! The SVG charts of `docs/reference/performance.md`. Each plots one *topic*: a table of results.

mod draw;

use plotters::style::RGBColor;

/// What a color means, in all charts. A marker or a label repeats it for those who see no color.
#[derive(Clone, Copy, PartialEq)]
enum Meaning {
    /// Synod, with each request in one group.
    OneGroup,
    /// Synod, with transactions that span two groups.
    TwoGroups,
    /// Synod, with both kinds of transactions.
    Mixed,
    /// Synod across groups with classic two-phase commit.
    Classic,
    /// Another system.
    Peer,
    /// A rate in proportion to the number of groups.
    Ideal,
}

impl Meaning {
    /// Returns a color that is legible on white and on black.
    fn color(self) -> RGBColor {
        match self {
            Self::OneGroup => RGBColor(30, 130, 220),
            Self::TwoGroups => RGBColor(220, 100, 0),
            Self::Mixed => RGBColor(0, 158, 115),
            Self::Ideal => RGBColor(0, 0, 0),
            Self::Classic => RGBColor(204, 121, 167),
            Self::Peer => RGBColor(135, 135, 135),
        }
    }

    /// Returns the corners of a marker, in pixels from its center.
    fn corners(self) -> &'static [(i32, i32)] {
        match self {
            Self::OneGroup => &[(-4, -4), (4, -4), (4, 4), (-4, 4)],
            Self::TwoGroups => &[(0, -6), (6, 4), (-6, 4)],
            Self::Mixed => &[(-5, -2), (0, -6), (5, -2), (3, 5), (-3, 5)],
            Self::Ideal => &[],
            Self::Classic => &[(0, -6), (5, 0), (0, 6), (-5, 0)],
            Self::Peer => &[(0, 6), (6, -4), (-6, -4)],
        }
    }
}

/// A chart whose panels, two in a row, show the same series.
pub(super) struct Chart {
    pub(super) topic: &'static str,
    /// The file name in `docs/charts`.
    pub(super) file: &'static str,
    title: &'static str,
    kind: Kind,
    panels: &'static [Panel],
    series: &'static [Series],
}

struct Panel {
    title: &'static str,
    /// Selects the panel's rows: `flag=value` pairs, separated by spaces.
    filter: &'static str,
}

/// One line or bar in each panel.
struct Series {
    /// The compared system, by its name in `Topic::sides`.
    side: &'static str,
    /// A filter like that of a panel, which selects among the panel's rows.
    filter: &'static str,
    label: &'static str,
    meaning: Meaning,
}

enum Kind {
    /// The median rate of one row as a bar, with the range of the rounds.
    Bars,
    /// The rate against `flag` on logarithmic axes: a line through the medians, with the range of
    /// the rounds.
    Lines { flag: &'static str, x_label: &'static str, y_label: &'static str },
    /// The latency of one row by percentile, over all rounds.
    Latency,
}

const ONE_GROUP: Series =
    Series { side: "one-group", filter: "", label: "one group", meaning: Meaning::OneGroup };
const TWO_GROUPS: Series =
    Series { side: "two-groups", filter: "", label: "two groups", meaning: Meaning::TwoGroups };
const CLASSIC: Series = Series {
    side: "classic",
    filter: "",
    label: "two groups, classic 2PC",
    meaning: Meaning::Classic,
};
const BY_GROUPS: Kind =
    Kind::Lines { flag: "groups", x_label: "groups", y_label: "transactions per second" };
const BY_KEYS: &[Panel] = &[
    Panel { title: "uniform keys", filter: "zipf=0" },
    Panel { title: "Zipf 0.99", filter: "zipf=0.99" },
];

/// Returns a series for each share of transactions across groups, and the ideal line.
const fn by_cross(side: &'static str) -> [Series; 4] {
    [
        Series { side, filter: "cross=0", label: "none across groups", meaning: Meaning::OneGroup },
        Series { side, filter: "cross=10", label: "10 % across groups", meaning: Meaning::Mixed },
        Series { side, filter: "cross=100", label: "all across groups", ..TWO_GROUPS },
        Series { side, filter: "cross=0", label: "ideal", meaning: Meaning::Ideal },
    ]
}

pub(super) const CHARTS: &[Chart] = &[
    Chart {
        topic: "etcd",
        file: "etcd.svg",
        title: "Synod and etcd: requests per second, 64 clients",
        kind: Kind::Bars,
        panels: &[
            Panel { title: "durable puts", filter: "workload=put clients=64" },
            Panel { title: "linearizable gets", filter: "workload=get clients=64" },
        ],
        series: &[
            Series { side: "synod", label: "Synod, one group", ..ONE_GROUP },
            Series { side: "etcd", filter: "", label: "etcd", meaning: Meaning::Peer },
        ],
    },
    Chart {
        topic: "postgres",
        file: "postgres.svg",
        title: "Synod and PostgreSQL: transactions per second, 64 clients",
        kind: Kind::Bars,
        panels: &[
            Panel { title: "write two keys", filter: "workload=txn clients=64" },
            Panel {
                title: "read and write two contended keys",
                filter: "workload=contended clients=64",
            },
        ],
        series: &[
            Series { label: "Synod, one group", ..ONE_GROUP },
            Series { label: "Synod, two groups", ..TWO_GROUPS },
            Series { side: "postgres", filter: "", label: "PostgreSQL", meaning: Meaning::Peer },
        ],
    },
    Chart {
        topic: "txn",
        file: "latency.svg",
        title: "Latency of a transaction with two puts",
        kind: Kind::Latency,
        panels: &[
            Panel { title: "one client, loopback", filter: "clients=1 round-trip=0ms" },
            Panel { title: "64 clients, loopback", filter: "clients=64 round-trip=0ms" },
            Panel { title: "one client, 2 ms round trip", filter: "clients=1 round-trip=2ms" },
            Panel { title: "64 clients, 2 ms round trip", filter: "clients=64 round-trip=2ms" },
        ],
        series: &[ONE_GROUP, TWO_GROUPS, CLASSIC],
    },
    Chart {
        topic: "txn",
        file: "throughput.svg",
        title: "Transactions with two puts per second, 64 clients",
        kind: Kind::Bars,
        panels: &[
            Panel { title: "loopback", filter: "clients=64 round-trip=0ms" },
            Panel { title: "2 ms round trip", filter: "clients=64 round-trip=2ms" },
        ],
        series: &[ONE_GROUP, TWO_GROUPS, CLASSIC],
    },
    Chart {
        topic: "scale",
        file: "scale.svg",
        title: "Scale-out of real processes, each limited by its link",
        kind: BY_GROUPS,
        panels: BY_KEYS,
        series: &by_cross("real"),
    },
    Chart {
        topic: "scale-sim",
        file: "scale-sim.svg",
        title: "Scale-out of simulated machines, each limited by its CPU",
        kind: BY_GROUPS,
        panels: BY_KEYS,
        series: &by_cross("simulated"),
    },
    Chart {
        topic: "contention",
        file: "contention.svg",
        title: "Throughput under contention, 64 clients",
        kind: Kind::Lines { flag: "keys", x_label: "keys", y_label: "transactions per second" },
        panels: &[Panel {
            title: "each transaction reads and writes two keys, Zipf 0.99",
            filter: "",
        }],
        series: &[ONE_GROUP, TWO_GROUPS],
    },
];
