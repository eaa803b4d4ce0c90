//! Draws a [`Chart`] from the rows of its topic.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use plotters::{
    coord::Shift,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};
use serde_json::Value;

use super::{Chart, Kind, Meaning, Panel, Series};
use crate::bench::report::{median, range, rounds, three_digits};

/// The width of a chart, and the heights of its parts, in pixels.
const WIDTH: u32 = 860;
const TITLE_HEIGHT: u32 = 40;
const PANEL_TITLE_HEIGHT: u32 = 30;
const PLOT_HEIGHT: u32 = 230;
const BAR_HEIGHT: u32 = 30;
const LEGEND_HEIGHT: u32 = 30;
/// The most steps between the ticks of an axis.
const MAX_STEPS: usize = 7;
/// The percentiles that have a tick and markers. The curves run from the first to the last.
const PERCENTILES: [f64; 4] = [50.0, 90.0, 99.0, 99.9];
/// Swaps black and white in a browser's dark mode.
const DARK_MODE: &str = r##"<style>@media (prefers-color-scheme: dark) {
[fill="#FFFFFF"] { fill: #0d1117 } [fill="#000000"] { fill: #e6edf3 }
[stroke="#000000"] { stroke: #e6edf3 }
}</style>"##;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Points = Vec<(f64, f64)>;

/// One series in a plot.
#[derive(Default)]
struct Curve {
    line: Points,
    markers: Vec<Marker>,
}

/// A measured point of a curve.
struct Marker {
    x: f64,
    /// The y of each round.
    rounds: Vec<f64>,
}

/// A logarithmic axis from its first tick to its last.
struct Axis<'a> {
    label: &'a str,
    ticks: Vec<Tick>,
}

/// A labeled value on an axis.
struct Tick {
    value: f64,
    label: String,
}

impl<'a> Axis<'a> {
    /// Returns an axis with round ticks that covers `values`.
    fn covering(label: &'a str, values: impl IntoIterator<Item = f64>) -> Self {
        let (min, max) = range(values);
        let ticks = |digits: &[f64]| {
            let all: Vec<_> = (-3..9)
                .flat_map(|power| digits.iter().map(move |digit| digit * 10_f64.powi(power)))
                .collect();
            let first = all.partition_point(|tick| *tick <= min).saturating_sub(1);
            let last = all.partition_point(|tick| *tick < max).max(first + 1);
            all.into_iter().take(last + 1).skip(first).collect::<Vec<_>>()
        };
        let fine = ticks(&[1.0, 2.0, 5.0]);
        Self::at(label, if fine.len() > MAX_STEPS + 1 { ticks(&[1.0, 3.0]) } else { fine })
    }

    fn at(label: &'a str, ticks: impl IntoIterator<Item = f64>) -> Self {
        // Rounding to `f32` prints 0.30000000000000004 as 0.3.
        let text = |tick: f64| match tick {
            1e6.. => format!("{} M", (tick / 1e6) as f32),
            1e3.. => format!("{} k", (tick / 1e3) as f32),
            _ => (tick as f32).to_string(),
        };
        let ticks = ticks.into_iter().map(|value| Tick { value, label: text(value) }).collect();
        Self { label, ticks }
    }

    /// Returns the pixel of `value`, if the axis runs from pixel `from` to pixel `to`.
    fn pixel(&self, value: f64, (from, to): (i32, i32)) -> i32 {
        let (min, max) = range(self.ticks.iter().map(|tick| tick.value));
        from + ((value / min).ln() / (max / min).ln() * f64::from(to - from)).round() as i32
    }
}

impl Chart {
    /// Renders the rows of a whole topic as an SVG document.
    pub(in crate::bench) fn render(&self, rows: &[Value]) -> Result<String> {
        let (plot_height, legend_height) = match self.kind {
            Kind::Bars => (BAR_HEIGHT * self.series.len() as u32 + 10, 0),
            _ => (PLOT_HEIGHT, LEGEND_HEIGHT),
        };
        let panel_rows = self.panels.len().div_ceil(2);
        let panel_columns = self.panels.len().min(2);
        let panels_height = panel_rows as u32 * (PANEL_TITLE_HEIGHT + plot_height);
        let size = (WIDTH, TITLE_HEIGHT + legend_height + panels_height);

        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
            area.fill(&WHITE)?;
            area.draw(&Text::new(self.title, (16, 14), ("sans-serif", 21, FontStyle::Bold)))?;
            if legend_height > 0 {
                self.draw_legend(&area.margin(TITLE_HEIGHT, 0, 16, 0))?;
            }

            let panels = area
                .margin(TITLE_HEIGHT + legend_height, 0, 0, 0)
                .split_evenly((panel_rows, panel_columns));
            for (area, Panel { title, filter }) in panels.iter().zip(self.panels) {
                area.draw(&Text::new(*title, (16, 9), ("sans-serif", 17, FontStyle::Bold)))?;
                let rows: Vec<_> = rows.iter().filter(|row| matches(row, filter)).collect();
                ensure!(!rows.is_empty(), "{}: no row for {title}", self.file);
                self.draw_panel(&area.margin(PANEL_TITLE_HEIGHT, 0, 0, 0), &rows)?;
            }
            area.present()?;
        }

        // Insert the title and the style after the opening `<svg>` tag.
        Ok(svg.replacen('>', &format!("><title>{}</title>\n{DARK_MODE}", self.title), 1))
    }

    fn draw_legend(&self, area: &Area<'_>) -> Result<()> {
        for (area, series) in area.split_evenly((1, 4)).iter().zip(self.series) {
            line(area, [(0, 14), (30, 14)], stroke(series.meaning))?;
            marker(area, (15, 14), series.meaning)?;
            text(area, series.label, (38, 14), HPos::Left)?;
        }
        Ok(())
    }

    fn draw_panel(&self, area: &Area<'_>, rows: &[&Value]) -> Result<()> {
        let series: Vec<_> =
            self.series.iter().filter(|series| rows[0]["without"] != series.side).collect();
        let sides = series.iter().map(|series| series.side);
        match self.kind {
            Kind::Bars => {
                let rates = sides.map(|side| rounds(rows[0], side, "per_second"));
                Self::draw_bars(area, &series, &rates.collect::<Result<Vec<_>>>()?)
            }
            Kind::Lines { flag, x_label, y_label } => {
                let curves = series.iter().map(|series| rates(rows, series, flag));
                let curves = curves.collect::<Result<Vec<_>>>()?;
                let x_axis = Axis::at(x_label, curves[0].line.iter().map(|(x, _)| *x));
                Self::draw_plot(area, &series, &x_axis, y_label, &curves)
            }
            Kind::Latency => {
                let curves = sides.map(|side| tail(&rows[0][side])).collect::<Result<Vec<_>>>()?;
                let ticks = PERCENTILES
                    .map(|percentile| Tick {
                        value: rarity(percentile),
                        label: percentile.to_string(),
                    })
                    .into();
                Self::draw_plot(area, &series, &Axis { label: "percentile", ticks }, "ms", &curves)
            }
        }
    }

    /// Draws a labeled bar for the rates of each series.
    fn draw_bars(area: &Area<'_>, series: &[&Series], rates: &[Vec<f64>]) -> Result<()> {
        let left = 186;
        let (width, _) = area.dim_in_pixel();
        let right = width as i32 - 70;
        let (_, greatest) = range(rates.concat());
        let x = |rate: f64| left + (rate / greatest * f64::from(right - left)) as i32;

        for ((series, rates), row) in series.iter().zip(rates).zip(0..) {
            let y = BAR_HEIGHT as i32 * row + 14;
            let (min, max) = range(rates.iter().copied());
            let corners = [(left, y - 10), (x(median(rates)), y + 10)];
            area.draw(&Rectangle::new(corners, series.meaning.color().filled()))?;
            line(area, [(x(min), y), (x(max), y)], BLACK.into())?;
            text(area, series.label, (left - 8, y), HPos::Right)?;
            text(area, &three_digits(median(rates)), (x(max) + 8, y), HPos::Left)?;
        }
        Ok(())
    }

    /// Draws two axes, and a curve for each series.
    fn draw_plot(
        area: &Area<'_>,
        series: &[&Series],
        x: &Axis<'_>,
        y_label: &str,
        curves: &[Curve],
    ) -> Result<()> {
        let markers = curves.iter().flat_map(|curve| &curve.markers);
        let y = Axis::covering(y_label, markers.flat_map(|marker| marker.rounds.iter().copied()));
        let (width, height) = area.dim_in_pixel();
        let left = 76;
        let right = width as i32 - 30;
        let bottom = height as i32 - 48;
        let top = 8;
        let pixel =
            |(x_value, y_value)| (x.pixel(x_value, (left, right)), y.pixel(y_value, (bottom, top)));

        for Tick { value, label } in &x.ticks {
            let at = x.pixel(*value, (left, right));
            line(area, [(at, top), (at, bottom)], BLACK.mix(0.2).into())?;
            text(area, label, (at, bottom + 16), HPos::Center)?;
        }
        for Tick { value, label } in &y.ticks {
            let at = y.pixel(*value, (bottom, top));
            line(area, [(left, at), (right, at)], BLACK.mix(0.2).into())?;
            text(area, label, (left - 10, at), HPos::Right)?;
        }

        text(area, x.label, ((left + right) / 2, bottom + 34), HPos::Center)?;
        let upward = font(HPos::Center).transform(FontTransform::Rotate270);
        area.draw(&Text::new(y.label, (22, (top + bottom) / 2), upward))?;

        for (curve, series) in curves.iter().zip(series) {
            line(area, curve.line.iter().copied().map(pixel), stroke(series.meaning))?;
            for Marker { x: at, rounds } in &curve.markers {
                let (min, max) = range(rounds.iter().copied());
                line(area, [pixel((*at, min)), pixel((*at, max))], stroke(series.meaning))?;
                marker(area, pixel((*at, median(rounds))), series.meaning)?;
            }
        }
        Ok(())
    }
}

fn font(align: HPos) -> TextStyle<'static> {
    TextStyle::from(("sans-serif", 16)).pos(Pos::new(align, VPos::Center))
}

fn text(area: &Area<'_>, text: &str, at: (i32, i32), align: HPos) -> Result<()> {
    Ok(area.draw(&Text::new(text, at, font(align)))?)
}

fn line(
    area: &Area<'_>,
    at: impl IntoIterator<Item = (i32, i32)>,
    style: ShapeStyle,
) -> Result<()> {
    Ok(area.draw(&PathElement::new(at.into_iter().collect::<Vec<_>>(), style))?)
}

/// Returns the style of a line. The ideal one is thin, so that it hides no line that follows it.
fn stroke(meaning: Meaning) -> ShapeStyle {
    meaning.color().stroke_width(if meaning == Meaning::Ideal { 1 } else { 2 })
}

fn marker(area: &Area<'_>, (x, y): (i32, i32), meaning: Meaning) -> Result<()> {
    let corners: Vec<_> = meaning.corners().iter().map(|(dx, dy)| (x + dx, y + dy)).collect();
    Ok(area.draw(&Polygon::new(corners, meaning.color().filled()))?)
}

fn matches(row: &Value, filter: &str) -> bool {
    filter
        .split(' ')
        .filter_map(|pair| pair.split_once('='))
        .all(|(flag, value)| row[flag] == value)
}

/// Returns the rate of one series against the value of `flag`.
fn rates(rows: &[&Value], series: &Series, flag: &str) -> Result<Curve> {
    let mut curve = Curve::default();
    for row in rows.iter().filter(|row| matches(row, series.filter)) {
        let x: f64 =
            row[flag].as_str().with_context(|| format!("a row lacks --{flag}"))?.parse()?;
        let rates = match (series.meaning, curve.line.first()) {
            (Meaning::Ideal, Some((first_x, first_rate))) => vec![first_rate * x / first_x],
            _ => rounds(row, series.side, "per_second")?,
        };
        curve.line.push((x, median(&rates)));
        curve.markers.push(Marker { x, rounds: rates });
    }
    Ok(curve)
}

/// Returns N if one request in N is slower than this percentile.
fn rarity(percentile: f64) -> f64 {
    100.0 / (100.0 - percentile)
}

/// Merges the histograms of all rounds into the latency in milliseconds against [`rarity`].
fn tail(rounds: &Value) -> Result<Curve> {
    /// The number of points between two of the [`PERCENTILES`].
    const STEPS: u32 = 8;
    let mut counts = BTreeMap::<u64, f64>::new();
    for round in rounds.as_array().into_iter().flatten() {
        let histogram: Vec<(u64, f64)> = serde_json::from_value(round["histogram_us"].clone())?;
        for (micros, count) in &histogram {
            *counts.entry(*micros).or_default() += count;
        }
    }
    ensure!(!counts.is_empty(), "the histogram is empty");

    let total: f64 = counts.values().sum();
    let latency = |rarity: f64| {
        let mut slower = 0.0;
        let bucket = counts.iter().rev().find(|(_, count)| {
            slower += **count;
            slower > total / rarity
        });
        bucket.map_or(0.0, |(micros, _)| *micros as f64 / 1e3)
    };

    let marked = PERCENTILES.map(rarity);
    let xs = marked.windows(2).flat_map(|ends| {
        (0..=STEPS)
            .map(|step| ends[0] * (ends[1] / ends[0]).powf(f64::from(step) / f64::from(STEPS)))
    });
    let line = xs.map(|x| (x, latency(x))).collect();
    Ok(Curve { line, markers: marked.map(|x| Marker { x, rounds: vec![latency(x)] }).into() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tail_merges_rounds_and_ends_at_the_last_percentile() -> Result<()> {
        let first = json!([[1000, 4000], [2000, 3500], [9000, 20]]);
        let second = json!([[1000, 2000], [3000, 475], [90_000, 5]]);
        let curve = tail(&json!([{ "histogram_us": first }, { "histogram_us": second }]))?;
        let latencies: Vec<_> = curve.markers.iter().map(|marker| marker.rounds[0]).collect();
        assert_eq!(latencies, [1.0, 2.0, 3.0, 9.0]);
        assert_eq!(curve.line.last().map(|(_, latency)| *latency), Some(9.0));
        Ok(())
    }

    #[test]
    fn axis_is_logarithmic_and_covers_its_values() {
        let axis = Axis::covering("", [0.6, 42.0]);
        let labels: Vec<_> = axis.ticks.iter().map(|tick| tick.label.as_str()).collect();
        assert_eq!(labels, ["0.5", "1", "2", "5", "10", "20", "50"]);
        assert_eq!([0.5, 5.0, 50.0].map(|value| axis.pixel(value, (200, 0))), [200, 100, 0]);
    }
}
