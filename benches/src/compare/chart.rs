//! Draws the SVG chart of a report.
//!
//! The chart compares the throughput of the servers in the main workloads. If puts were measured at several
//! constant rates, a second panel below it shows latency as a function of the rate. The background is opaque
//! white, so the chart is readable on both light and dark pages.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::contender::{BASELINE, ETCD, ETCD_36, KONTIKI, NO_FSYNC, REDIS, TWO_EXECUTORS};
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
const LATENCY_PANEL_HEIGHT: u32 = 480;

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

/// The p99 put latency of one server, as points of the offered rate and the latency in milliseconds.
struct Curve<'a> {
    server: &'a str,
    points: Vec<(f64, f64)>,
}

/// Returns the chart as SVG text, or `None` if `results` contain nothing to draw.
pub(super) fn draw(results: &Results) -> DrawResult<Option<String>> {
    let (groups, curves) = (bar_groups(results), latency_curves(results));
    let groups_height: i32 = groups.iter().map(|group| group.bars.len() as i32 * BAR_PITCH + GROUP_GAP).sum();
    let bars_height = if groups.is_empty() { 0 } else { (TITLE_HEIGHT + groups_height) as u32 };
    let height = bars_height + if curves.is_empty() { 0 } else { LATENCY_PANEL_HEIGHT };
    if height == 0 {
        return Ok(None);
    }
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
        area.fill(&WHITE)?;
        let (upper, lower) = area.split_vertically(bars_height);
        if !groups.is_empty() {
            draw_bars(&upper, &groups)?;
        }
        if !curves.is_empty() {
            draw_curves(&lower, &curves)?;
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

/// Returns a curve for each server, provided that puts were measured at two or more constant rates.
fn latency_curves(results: &Results) -> Vec<Curve<'_>> {
    let parse_rate = |name: &str| name.strip_prefix("put at ")?.strip_suffix("/s")?.parse::<f64>().ok();
    let scenarios = results.scenarios(|metric| metric == Metric::P99);
    let rates: Vec<_> = scenarios.into_iter().filter_map(|name| Some((name, parse_rate(name)?))).collect();
    if rates.len() < 2 {
        return Vec::new();
    }
    let curve = |server| {
        let point = |&(name, rate): &(&str, f64)| Some((rate, results.median(server, name, Metric::P99)?));
        Curve { server, points: rates.iter().filter_map(point).collect() }
    };
    results.servers().into_iter().map(curve).filter(|curve| !curve.points.is_empty()).collect()
}

fn draw_bars(area: &Area<'_>, groups: &[BarGroup<'_>]) -> DrawResult {
    let text = |text: &str, position, size, color: RGBColor, anchor| {
        let style = (FONT, size).into_font().color(&color).pos(Pos::new(anchor, VPos::Center));
        area.draw(&Text::new(text, position, style))
    };
    text("Throughput in operations per second", (MARGIN, 26), 23, TEXT_COLOR, HPos::Left)?;
    text("Longer is better. Each workload has its own scale.", (MARGIN, 50), 16, MUTED_COLOR, HPos::Left)?;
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

fn draw_curves(area: &Area<'_>, curves: &[Curve<'_>]) -> DrawResult {
    let bounds = |coordinate: fn(&(f64, f64)) -> f64| {
        let values = curves.iter().flat_map(|curve| &curve.points).map(coordinate);
        values.fold((f64::MAX, 0.0), |(min, max): (f64, f64), value| (min.min(value), max.max(value)))
    };
    let ((rate_min, rate_max), (ms_min, ms_max)) = (bounds(|point| point.0), bounds(|point| point.1));
    let title =
        "p99 put latency at a constant rate. A line ends at the highest rate that its server sustains.";
    let mut chart = ChartBuilder::on(area)
        .caption(title, (FONT, 18))
        .margin(MARGIN)
        .x_label_area_size(44)
        .y_label_area_size(64)
        .build_cartesian_2d(
            (rate_min * 0.9..rate_max * 1.1).log_scale(),
            (ms_min * 0.7..ms_max * 1.4).log_scale(),
        )?;
    chart
        .configure_mesh()
        .x_desc("Offered puts per second")
        .y_desc("p99 latency in ms")
        .label_style((FONT, 15))
        .light_line_style(WHITE)
        .draw()?;
    for Curve { server, points } in curves {
        let color = color(server);
        chart
            .draw_series(LineSeries::new(points.clone(), color.stroke_width(2)))?
            .label(*server)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], color.stroke_width(2)));
        chart.draw_series(points.iter().map(|point| Circle::new(*point, 3, color.filled())))?;
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .label_font((FONT, 15))
        .border_style(BLACK)
        .background_style(WHITE)
        .draw()?;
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
        assert!(!add("put at 1000/s").contains("p99 latency"));
        let svg = add("put at 2000/s");
        assert!(svg.contains("p99 latency") && svg.contains("polyline"));
    }
}
