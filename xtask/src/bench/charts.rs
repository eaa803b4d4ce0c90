//! Draws the SVG charts of `docs/performance.md`. Each plots one *topic*: a table of results.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use plotters::{coord::Shift, prelude::*};
use serde_json::Value;

use super::report::median;

/// The size of a chart, in pixels.
const SIZE: (u32, u32) = (860, 400);
/// The heights of the title above the panels and of the legend below them, in pixels.
const TITLE_HEIGHT: u32 = 34;
const LEGEND_HEIGHT: u32 = 34;
/// The colors of the series, which readers with color blindness can tell apart.
const COLORS: [RGBColor; 4] =
    [RGBColor(30, 130, 220), RGBColor(220, 100, 0), RGBColor(0, 158, 115), RGBColor(204, 121, 167)];
/// Swaps black and white in a browser's dark mode.
const DARK_MODE: &str = r##"<style>@media (prefers-color-scheme: dark) {
[fill="#FFFFFF"] { fill: #0d1117 } [fill="#000000"] { fill: #e6edf3 } [stroke="#000000"] { stroke: #e6edf3 }
}</style>"##;
/// The percentile at which latency distributions end. The tail would flatten the rest.
const MAX_PERCENTILE: f64 = 95.0;

/// A title, and the filter that selects its rows: `flag=value` pairs, separated by spaces.
type Panel = (&'static str, &'static str);
type Points = Vec<(f64, f64)>;
type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// A chart with two panels that show the same series.
pub(super) struct Chart {
    pub(super) topic: &'static str,
    /// The file name in `docs/charts`.
    pub(super) file: &'static str,
    title: &'static str,
    kind: Kind,
    panels: [Panel; 2],
    series: &'static [Series],
}

/// One line in each panel.
struct Series {
    /// The compared system, by its name in `Topic::sides`.
    side: &'static str,
    label: &'static str,
    /// Selects among the panel's rows. An empty filter keeps all of them.
    filter: &'static str,
}

enum Kind {
    /// The rate plotted against `flag`: a dot for each round, and a line through the medians.
    Throughput { flag: &'static str, x_label: &'static str, y_label: &'static str },
    /// The cumulative latency distribution of all rounds.
    Latency,
}

const NETWORKS: [Panel; 2] =
    [("loopback", "round-trip=0ms"), ("2 ms round trip", "round-trip=2ms")];

pub(super) const CHARTS: &[Chart] = &[
    Chart {
        topic: "peers",
        file: "etcd.svg",
        title: "Synod and etcd: three nodes on one machine, 256-byte values",
        kind: Kind::Throughput {
            flag: "clients",
            x_label: "concurrent clients",
            y_label: "thousand requests/s",
        },
        panels: [("durable puts", "op=put"), ("linearizable gets", "op=get")],
        series: &[
            Series { side: "synod", label: "Synod", filter: "" },
            Series { side: "etcd", label: "etcd", filter: "" },
        ],
    },
    Chart {
        topic: "txn",
        file: "latency.svg",
        title: "Latency of a transaction with two puts, one client",
        kind: Kind::Latency,
        panels: NETWORKS,
        series: &[
            Series { side: "votes", label: "two groups", filter: "clients=1 cross=100" },
            Series {
                side: "classic",
                label: "two groups, classic 2PC",
                filter: "clients=1 cross=100",
            },
            Series {
                side: "colocated",
                label: "two co-located groups",
                filter: "clients=1 cross=100",
            },
            Series { side: "votes", label: "one group", filter: "clients=1 cross=0" },
        ],
    },
    Chart {
        topic: "txn",
        file: "cross-shard.svg",
        title: "Throughput by share of cross-group transactions, 64 clients",
        kind: Kind::Throughput {
            flag: "cross",
            x_label: "transactions that span two groups (%)",
            y_label: "thousand transactions/s",
        },
        panels: NETWORKS,
        series: &[
            Series { side: "votes", label: "one round of votes", filter: "clients=64" },
            Series { side: "classic", label: "classic 2PC", filter: "clients=64" },
            Series { side: "colocated", label: "votes, co-located groups", filter: "clients=64" },
        ],
    },
    Chart {
        topic: "groups",
        file: "groups.svg",
        title: "Throughput by number of groups on one machine, 256 clients",
        kind: Kind::Throughput { flag: "groups", x_label: "groups", y_label: "thousand puts/s" },
        panels: NETWORKS,
        series: &[
            Series { side: "separate", label: "three nodes per group", filter: "" },
            Series { side: "colocated", label: "co-located groups", filter: "" },
        ],
    },
    Chart {
        topic: "shards",
        file: "shards.svg",
        title: "Throughput by number of shards in two groups, 64 clients",
        kind: Kind::Throughput {
            flag: "shards",
            x_label: "shards",
            y_label: "thousand requests/s",
        },
        panels: NETWORKS,
        series: &[
            Series { side: "put", label: "puts", filter: "" },
            Series { side: "txn", label: "transactions on two keys", filter: "" },
        ],
    },
];

impl Chart {
    /// Renders the rows of a whole topic as an SVG document.
    pub(super) fn render(&self, rows: &[Value]) -> Result<String> {
        let mut svg = String::new();
        self.draw(&SVGBackend::with_string(&mut svg, SIZE).into_drawing_area(), rows)?;
        // Insert the title and the style after the opening `<svg>` tag.
        Ok(svg.replacen('>', &format!("><title>{}</title>\n{DARK_MODE}", self.title), 1))
    }

    fn draw(&self, area: &Area<'_>, rows: &[Value]) -> Result<()> {
        area.fill(&WHITE)?;
        area.draw(&Text::new(self.title, (16, 12), ("sans-serif", 21, FontStyle::Bold)))?;
        let panels = area.margin(TITLE_HEIGHT, LEGEND_HEIGHT, 0, 10).split_evenly((1, 2));
        for (area, panel) in panels.iter().zip(self.panels) {
            self.draw_panel(area, panel, rows)?;
        }
        let legend = area.margin(SIZE.1 - LEGEND_HEIGHT, 0, 60, 0).split_evenly((1, COLORS.len()));
        for ((area, color), series) in legend.iter().zip(COLORS).zip(self.series) {
            area.draw(&PathElement::new([(0, 14), (20, 14)], color.stroke_width(3)))?;
            area.draw(&Text::new(series.label, (26, 8), ("sans-serif", 16)))?;
        }
        Ok(area.present()?)
    }

    fn draw_panel(
        &self,
        area: &Area<'_>,
        (title, panel_filter): Panel,
        rows: &[Value],
    ) -> Result<()> {
        let mut series = Vec::new();
        for Series { side, label, filter } in self.series {
            let rows = rows.iter().filter(|row| matches(row, panel_filter) && matches(row, filter));
            let points = rows.map(|row| self.points(row, side)).collect::<Result<Vec<_>>>()?;
            ensure!(!points.is_empty(), "{}: no row for {title}, {label}", self.file);
            series.push(points.concat());
        }
        let (max_x, max_y) =
            series.iter().flatten().fold((0.0, 0.0), |max, (x, y)| (x.max(max.0), y.max(max.1)));
        let (x_label, y_label) = match self.kind {
            Kind::Throughput { x_label, y_label, .. } => (x_label, y_label),
            Kind::Latency => ("latency (ms)", "transactions completed (%)"),
        };
        let mut chart = ChartBuilder::on(area)
            .caption(title, ("sans-serif", 18))
            .margin(10)
            .x_label_area_size(42)
            .y_label_area_size(54)
            .build_cartesian_2d(0.0..max_x * 1.04, 0.0..max_y * 1.06)?;
        // Rounding to `f32` prints 0.30000000000000004 as 0.3.
        let tick = |value: &f64| (*value as f32).to_string();
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(BLACK.mix(0.15))
            .label_style(("sans-serif", 16))
            .x_labels(9)
            .x_label_formatter(&tick)
            .y_label_formatter(&tick)
            .x_desc(x_label)
            .y_desc(y_label)
            .draw()?;
        for (points, color) in series.iter().zip(COLORS) {
            // The rounds of a row share their x. The line passes through their median.
            let mut line = Vec::new();
            for rounds in points.chunk_by(|a, b| a.0 == b.0) {
                line.push((rounds[0].0, median(&Vec::from_iter(rounds.iter().map(|(_, y)| *y)))));
            }
            chart.draw_series([PathElement::new(line, color.stroke_width(2))])?;
            if matches!(self.kind, Kind::Throughput { .. }) {
                chart.draw_series(
                    points.iter().map(|point| Circle::new(*point, 2, color.filled())),
                )?;
            }
        }
        Ok(())
    }

    /// Returns the points of one row: the rate of each round, or the latency distribution.
    fn points(&self, row: &Value, side: &str) -> Result<Points> {
        let rounds = row[side].as_array().with_context(|| format!("{side} was not measured"))?;
        let Kind::Throughput { flag, .. } = self.kind else { return distribution(rounds) };
        let x = row[flag].as_str().with_context(|| format!("a row lacks --{flag}"))?.parse()?;
        let points = rounds.iter().map(|round| Some((x, round["per_second"].as_f64()? / 1e3)));
        points.collect::<Option<_>>().with_context(|| format!("{side} reported no rate"))
    }
}

fn matches(row: &Value, filter: &str) -> bool {
    filter
        .split(' ')
        .filter_map(|pair| pair.split_once('='))
        .all(|(flag, value)| row[flag] == value)
}

/// Merges the histograms of all rounds into points of (milliseconds, percentile).
fn distribution(rounds: &[Value]) -> Result<Points> {
    let mut counts = BTreeMap::<u64, f64>::new();
    for round in rounds {
        let histogram: Vec<(u64, f64)> = serde_json::from_value(round["histogram_us"].clone())?;
        histogram.iter().for_each(|(micros, count)| *counts.entry(*micros).or_default() += count);
    }
    let (total, mut percentile, mut points) = (counts.values().sum::<f64>(), 0.0, Vec::new());
    // Start at the lower edge of the first bucket. A key is an upper edge with two significant
    // digits, so buckets are 1 wide up to 100, 10 wide up to 1,000, and so on.
    let first = *counts.keys().next().context("the histogram is empty")?;
    let width = 10_u64.pow((first.max(11) - 1).ilog10() - 1);
    points.push((first.saturating_sub(width) as f64 / 1e3, 0.0));
    for (micros, count) in counts {
        percentile += 100.0 * count / total;
        points.push((micros as f64 / 1e3, percentile));
        if percentile >= MAX_PERCENTILE {
            break;
        }
    }
    Ok(points)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn distribution_merges_rounds_and_omits_tail() -> Result<()> {
        let rounds = [json!([[1000, 40], [2000, 49]]), json!([[1000, 10], [90_000, 1]])];
        let rounds = rounds.map(|histogram| json!({ "histogram_us": histogram }));
        assert_eq!(distribution(&rounds)?, [(0.99, 0.0), (1.0, 50.0), (2.0, 99.0)]);
        Ok(())
    }
}
