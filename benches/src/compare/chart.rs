//! Draws the SVG chart of a report.
//!
//! A report with the `rates` part gets a chart of the latency as a function of the offered rate. Any other compares the
//! throughput of the servers in the main workloads. The background is opaque white, so a chart is readable on both light
//! and dark pages.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::contender::{BASELINE, ETCD, ETCD_36, KONTIKI, NO_FSYNC, REDIS, TWO_EXECUTORS};
use super::rates::{self, COMPACTING, QUIET, RATES};
use super::results::{Metric, Results};
use super::updates::{CLUSTER_UPDATES, UPDATES};

/// The scenarios that are drawn if they were measured, each with the two lines of its label.
const WORKLOADS: [(&str, [&str; 2]); 12] = [
    (CLUSTER_UPDATES, ["4 KiB updates, three members", "280 clients with mutual TLS"]),
    (UPDATES, ["4 KiB updates", "280 clients with mutual TLS"]),
    ("put 1x1", ["Put", "1 client"]),
    ("put 100x1", ["Put", "100 clients on 100 connections"]),
    ("put 10x100", ["Put", "1,000 clients on 10 connections"]),
    ("get 10x100", ["Linearizable get", "1,000 clients on 10 connections"]),
    ("list page of 500 keys, 10x1", ["List pages", "500 keys per page, 10 clients"]),
    ("Kubernetes mix 70x4", ["Kubernetes mix", "280 clients on 70 connections"]),
    ("watch events, 1000 watchers on one prefix", ["Watch events", "1,000 watchers on one prefix"]),
    ("lease renewal, 1000 leases", ["Lease renewals", "1,000 leases"]),
    ("3 members: put 10x100", ["Put, three members", "1,000 clients on 10 connections"]),
    ("3 members: get 10x100", ["Get, three members", "1,000 clients on 10 connections"]),
];

// All sizes and positions are in pixels.
const WIDTH: u32 = 880;
const MARGIN: i32 = 20;
const TITLE_HEIGHT: i32 = 76;
const BAR_HEIGHT: i32 = 17;
/// The distance from the top of one bar to the top of the next.
const BAR_PITCH: i32 = 20;
/// The space between the bars of two workloads.
const GROUP_GAP: i32 = 16;
const BARS_LEFT: i32 = 370;
const BAR_LENGTH_MAX: f64 = 410.0;
const LATENCY_CHART_HEIGHT: u32 = 420;

/// A server has sustained a rate if it has answered at least this fraction of both the updates and the gets.
const SUSTAINED_FRACTION_MIN: f64 = 0.95;

const FONT: &str = "sans-serif";
const TEXT_COLOR: RGBColor = RGBColor(31, 35, 40);
const MUTED_COLOR: RGBColor = RGBColor(89, 99, 110);
const RULE_COLOR: RGBColor = RGBColor(225, 228, 232);

type DrawResult<T = ()> = Result<T, Box<dyn Error>>;
type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// The bars of one workload: each server with its rate in operations per second.
struct BarGroup<'a> {
    label: [&'static str; 2],
    bars: Vec<(&'a str, f64)>,
}

/// The p99 latency of one server's updates at one offered rate. Latencies are in milliseconds.
struct Point {
    rate: f64,
    median: f64,
    /// The latencies of the best and of the worst round.
    range: (f64, f64),
    /// Whether the server has sustained the rate in most rounds.
    is_sustained: bool,
}

/// Returns the chart as SVG text, or `None` if `results` contain nothing to draw.
pub(super) fn draw(results: &Results) -> DrawResult<Option<String>> {
    let groups = bar_groups(results);
    let has_rates = results.servers().iter().any(|server| !curve(results, server, QUIET).is_empty());
    let groups_height: i32 = groups.iter().map(|group| group.bars.len() as i32 * BAR_PITCH + GROUP_GAP).sum();
    if !has_rates && groups.is_empty() {
        return Ok(None);
    }
    let height = if has_rates { LATENCY_CHART_HEIGHT } else { (TITLE_HEIGHT + groups_height) as u32 };
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
        area.fill(&WHITE)?;
        if has_rates {
            draw_latencies(&area, results)?
        } else {
            draw_bars(&area, &groups)?
        }
        area.present()?;
    }
    Ok(Some(svg))
}

/// Returns the workloads that were measured on at least two servers.
fn bar_groups(results: &Results) -> Vec<BarGroup<'_>> {
    let group = |(scenario, label)| {
        let bar = |server| Some((server, results.median(server, scenario, Metric::Rate)?));
        let bars = results.servers().into_iter().filter_map(bar).filter(|(_, rate)| *rate > 0.0).collect();
        BarGroup { label, bars }
    };
    WORKLOADS.into_iter().map(group).filter(|group| group.bars.len() > 1).collect()
}

/// Returns the points of `server` under one condition of the `rates` part.
fn curve(results: &Results, server: &str, condition: &str) -> Vec<Point> {
    let point = |rate: u32| {
        let scenario = format!("updates{}", rates::suffix(rate, condition));
        let gets = scenario.replacen("updates", "gets", 1);
        let [updates, gets] = [&scenario, &gets].map(|name| results.median(server, name, Metric::Rate));
        Some(Point {
            rate: rate.into(),
            median: results.median(server, &scenario, Metric::P99)?,
            range: results.range(server, &scenario, Metric::P99)?,
            is_sustained: updates?.min(gets?) >= SUSTAINED_FRACTION_MIN * f64::from(rate),
        })
    };
    RATES.into_iter().filter_map(point).collect()
}

fn draw_text(
    area: &Area<'_>,
    text: &str,
    position: (i32, i32),
    size: i32,
    color: RGBColor,
    anchor: HPos,
) -> DrawResult {
    let style = (FONT, size).into_font().color(&color).pos(Pos::new(anchor, VPos::Center));
    Ok(area.draw(&Text::new(text, position, style))?)
}

fn draw_title(area: &Area<'_>, title: &str, subtitle: &str) -> DrawResult {
    draw_text(area, title, (MARGIN, 26), 23, TEXT_COLOR, HPos::Left)?;
    draw_text(area, subtitle, (MARGIN, 50), 16, MUTED_COLOR, HPos::Left)
}

fn draw_bars(area: &Area<'_>, groups: &[BarGroup<'_>]) -> DrawResult {
    let text =
        |text: &str, position, size, color, anchor| draw_text(area, text, position, size, color, anchor);
    draw_title(
        area,
        "Throughput in operations per second",
        "Longer is better. Each workload has its own scale.",
    )?;
    let mut y = TITLE_HEIGHT;
    for BarGroup { label, bars } in groups {
        let rule_y = y - GROUP_GAP / 2 - 1;
        area.draw(&PathElement::new([(MARGIN, rule_y), (WIDTH as i32 - MARGIN, rule_y)], RULE_COLOR))?;
        let middle = y + bars.len() as i32 * BAR_PITCH / 2;
        text(label[0], (MARGIN, middle - 10), 18, TEXT_COLOR, HPos::Left)?;
        text(label[1], (MARGIN, middle + 8), 15, MUTED_COLOR, HPos::Left)?;
        let highest = bars.iter().map(|(_, rate)| *rate).fold(0.0, f64::max);
        for &(server, rate) in bars {
            let right = BARS_LEFT + (rate / highest * BAR_LENGTH_MAX).round().max(1.0) as i32;
            area.draw(&Rectangle::new([(BARS_LEFT, y), (right, y + BAR_HEIGHT)], color(server).filled()))?;
            let center = y + BAR_HEIGHT / 2 + 1;
            text(server, (BARS_LEFT - 8, center), 16, TEXT_COLOR, HPos::Right)?;
            text(&format_rate(rate), (right + 8, center), 16, TEXT_COLOR, HPos::Left)?;
            y += BAR_PITCH;
        }
        y += GROUP_GAP;
    }
    Ok(())
}

/// Draws one panel for each condition. Both have the same logarithmic axes.
fn draw_latencies(area: &Area<'_>, results: &Results) -> DrawResult {
    let subtitle = "Points are medians, and lines span all rounds. A hollow point is a rate that the server did not sustain.";
    draw_title(area, "p99 latency of updates on three members", subtitle)?;
    let panels = [(QUIET, "Quiet"), (COMPACTING, "After the start of a compaction")];
    let curves = |condition| results.servers().into_iter().map(move |it| (it, curve(results, it, condition)));
    let points = panels.iter().flat_map(|(condition, _)| curves(condition)).flat_map(|(_, points)| points);
    let (ms_min, ms_max) =
        points.fold((1.0, 10.0), |(min, max), it| (it.range.0.min(min), it.range.1.max(max)));
    let rates = f64::from(RATES[0]) * 0.8..f64::from(RATES[RATES.len() - 1]) * 1.4;
    let (_, below_title) = area.split_vertically(TITLE_HEIGHT - MARGIN);
    for (panel, (condition, caption)) in below_title.split_evenly((1, 2)).iter().zip(panels) {
        let mut chart = ChartBuilder::on(panel)
            .caption(caption, (FONT, 18))
            .margin(MARGIN / 2)
            .x_label_area_size(44)
            .y_label_area_size(64)
            .build_cartesian_2d(
                rates.clone().log_scale().with_key_points(RATES.map(f64::from).into()),
                (ms_min * 0.8..ms_max * 1.5).log_scale(),
            )?;
        chart
            .configure_mesh()
            .x_desc("Offered updates per second, with as many gets")
            .y_desc("Milliseconds")
            .x_label_formatter(&|rate| format_rate(*rate))
            .y_label_formatter(&|ms| ms.to_string())
            .label_style((FONT, 15))
            .light_line_style(TRANSPARENT)
            .bold_line_style(RULE_COLOR)
            .draw()?;
        for (server, points) in curves(condition) {
            let color = color(server);
            let line = color.stroke_width(2);
            chart
                .draw_series(LineSeries::new(points.iter().map(|point| (point.rate, point.median)), line))?
                .label(server)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], line));
            for Point { rate, median, range: (min, max), is_sustained } in points {
                let fill = if is_sustained { color } else { WHITE };
                chart.draw_series([PathElement::new([(rate, min), (rate, max)], color)])?;
                chart
                    .draw_series([fill.filled(), line].map(|style| Circle::new((rate, median), 4, style)))?;
            }
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .label_font((FONT, 16))
            .draw()?;
    }
    Ok(())
}

/// Returns the color of a server, which is the same in every report.
fn color(server: &str) -> RGBColor {
    match server {
        KONTIKI => RGBColor(0, 107, 125),
        BASELINE => RGBColor(70, 110, 200),
        TWO_EXECUTORS => RGBColor(96, 172, 184),
        ETCD => RGBColor(222, 138, 52),
        NO_FSYNC => RGBColor(232, 190, 140),
        ETCD_36 => RGBColor(150, 84, 30),
        REDIS => RGBColor(150, 156, 164),
        _ => RGBColor(110, 88, 160),
    }
}

/// Formats a rate with thousands separators, or with one decimal if it is below 100.
fn format_rate(rate: f64) -> String {
    if rate < 100.0 {
        return format!("{rate:.1}");
    }
    let digits = format!("{rate:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::results::Sample;
    use super::*;

    #[test]
    fn rates_are_formatted_with_thousands_separators() {
        assert_eq!([7.25, 999.6, 1_234_567.0].map(format_rate), ["7.2", "1,000", "1,234,567"]);
    }

    #[test]
    fn chart_contains_bars_and_curves_only_for_measured_scenarios() {
        let mut results = Results::default();
        assert!(draw(&results).unwrap().is_none());
        let mut add = |scenario| {
            for (server, rate) in [(KONTIKI, 2_345.0), (ETCD, 1_000.0)] {
                results.begin_round(1, server);
                let latencies = Some([Duration::from_millis(1); 3]);
                results.add(scenario, Sample { rate, latencies, ..Sample::default() });
            }
            draw(&results).unwrap().unwrap()
        };
        let svg = add("put 10x100");
        assert!(svg.contains("2,345") && svg.contains(KONTIKI) && !svg.contains("Linearizable get"));
        add("gets at 2000/s, quiet");
        let svg = add("updates at 2000/s, quiet");
        assert!(svg.contains("p99 latency") && !svg.contains("2,345"));
        let is_sustained = |server| curve(&results, server, QUIET)[0].is_sustained;
        assert!(is_sustained(KONTIKI) && !is_sustained(ETCD));
    }
}
