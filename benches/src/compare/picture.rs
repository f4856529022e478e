//! Pictures of a report: bars of rates and of CPU time, and latency against the rate that is asked for. Whoever sees only
//! these should know what the numbers say.

use std::error::Error;
use std::fs;
use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::results::{Figure, Results};

/// Work that is drawn, if it was measured, and what people call it.
const BARS: [(&str, &str); 9] = [
    ("put 1x1", "writes, one client"),
    ("put 10x100", "writes, 1,000 at once"),
    ("get 10x100", "linearizable reads, 1,000 at once"),
    ("page of 500 keys, 10x1", "lists by pages of 500"),
    ("Kubernetes mix 70x4", "Kubernetes' mix, 280 clients"),
    ("watch event, 1000 of a prefix", "events to 1,000 watchers"),
    ("lease renewal, 1000 leases", "lease renewals"),
    ("3 members: put 10x100", "3 members: writes, 1,000 at once"),
    ("3 members: get 10x100", "3 members: reads, 1,000 at once"),
];

const WIDTH: u32 = 920;
const BAR: i32 = 16;
/// Where bars begin, and how long the longest is.
const BARS_AT: i32 = 290;
const BARS_LEN: f64 = 520.0;
const FONT: &str = "sans-serif";
/// Ours first.
const COLORS: [RGBColor; 7] = [
    RGBColor(0, 107, 125),
    RGBColor(196, 104, 40),
    RGBColor(222, 165, 116),
    RGBColor(150, 150, 150),
    RGBColor(178, 42, 60),
    RGBColor(110, 88, 160),
    RGBColor(96, 172, 184),
];

type Drawn<T = ()> = Result<T, Box<dyn Error>>;

/// Draws what `results` allow into files beside `stem`; gives their names.
pub fn draw(stem: &Path, results: &Results) -> Drawn<Vec<String>> {
    let mut names = Vec::new();
    let mut add = |kind: &str, picture: Option<String>| -> Drawn {
        if let Some(picture) = picture {
            let file = format!("{}-{kind}.svg", stem.file_name().unwrap_or_default().to_string_lossy());
            fs::write(stem.with_file_name(&file), picture)?;
            names.push(file);
        }
        Ok(())
    };
    add("rates", bars(results, Figure::Rate, "Operations a second: longer is better")?)?;
    add("cpu", bars(results, Figure::Cpu, "Server CPU an operation, in microseconds: shorter is better")?)?;
    add("latency", curves(results)?)?;
    Ok(names)
}

/// One group of bars for each kind of work, each group to its own scale.
fn bars(results: &Results, figure: Figure, title: &str) -> Drawn<Option<String>> {
    let servers = results.servers();
    let mut groups = Vec::new();
    for (work, name) in BARS {
        let values = servers.iter().enumerate().filter_map(|(server, name)| {
            results.median(name, work, figure).filter(|value| *value > 0.0).map(|value| (server, value))
        });
        let values = values.collect::<Vec<_>>();
        if values.len() > 1 {
            groups.push((name, values));
        }
    }
    if groups.is_empty() {
        return Ok(None);
    }
    let count = groups.iter().map(|(_, values)| values.len()).sum::<usize>() as i32;
    let height = 60 + count * (BAR + 2) + groups.len() as i32 * 14;
    let mut picture = String::new();
    {
        let area = SVGBackend::with_string(&mut picture, (WIDTH, height as u32)).into_drawing_area();
        area.fill(&WHITE)?;
        text(&area, title, (16, 24), 18, HPos::Left)?;
        let mut y = 50;
        for (name, values) in groups {
            let longest = values.iter().map(|(_, value)| *value).fold(0.0, f64::max);
            let middle = y + values.len() as i32 * (BAR + 2) / 2;
            text(&area, name, (16, middle), 13, HPos::Left)?;
            for (server, value) in values {
                let end = BARS_AT + (value / longest * BARS_LEN).round().max(1.0) as i32;
                let color = COLORS[server % COLORS.len()];
                area.draw(&Rectangle::new([(BARS_AT, y), (end, y + BAR)], color.filled()))?;
                let label = format!("{} {}", grouped(value), servers[server]);
                // Beside a short bar, at the end inside a long one.
                let (at, side, ink) = if end > BARS_AT + 360 {
                    (end - 6, HPos::Right, WHITE)
                } else {
                    (end + 6, HPos::Left, BLACK)
                };
                let style = (FONT, 12).into_font().color(&ink).pos(Pos::new(side, VPos::Center));
                area.draw(&Text::new(label, (at, y + BAR / 2), style))?;
                y += BAR + 2;
            }
            y += 14;
        }
        area.present()?;
    }
    Ok(Some(picture))
}

fn text(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    text: &str,
    at: (i32, i32),
    size: i32,
    side: HPos,
) -> Drawn {
    let style = (FONT, size).into_font().color(&BLACK).pos(Pos::new(side, VPos::Center));
    Ok(area.draw(&Text::new(text, at, style))?)
}

/// With commas, and decimals where they matter.
fn grouped(value: f64) -> String {
    if value < 100.0 {
        return format!("{value:.1}");
    }
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// The 99th percentile of puts against the rate at which they are sent, each line as far as its server keeps up.
fn curves(results: &Results) -> Drawn<Option<String>> {
    let rate_of = |work: &str| work.strip_prefix("put at ")?.strip_suffix("/s")?.parse::<f64>().ok();
    let rates = results.works(|figure| figure == Figure::P99);
    let rates = rates.iter().filter_map(|work| Some((*work, rate_of(work)?))).collect::<Vec<_>>();
    let line = |server: &str| {
        let point = |(work, rate): &(&str, f64)| Some((*rate, results.median(server, work, Figure::P99)?));
        rates.iter().filter_map(point).collect::<Vec<_>>()
    };
    let lines = results.servers().into_iter().map(|server| (server, line(server))).collect::<Vec<_>>();
    let points = || lines.iter().flat_map(|(_, line)| line.iter().copied());
    if rates.len() < 2 || points().next().is_none() {
        return Ok(None);
    }
    let span = |number: fn((f64, f64)) -> f64| {
        let numbers = points().map(number);
        numbers.fold((f64::MAX, 0.0), |(low, high): (f64, f64), x| (low.min(x), high.max(x)))
    };
    let ((slow, fast), (low, high)) = (span(|(rate, _)| rate), span(|(_, ms)| ms));
    let mut picture = String::new();
    {
        let area = SVGBackend::with_string(&mut picture, (WIDTH, 480)).into_drawing_area();
        area.fill(&WHITE)?;
        let title = "Writes at a constant rate: what 99 of 100 do not exceed; a line ends where its server keeps up no more";
        let mut chart = ChartBuilder::on(&area)
            .caption(title, (FONT, 15))
            .margin(14)
            .x_label_area_size(44)
            .y_label_area_size(64)
            .build_cartesian_2d((slow * 0.9..fast * 1.1).log_scale(), (low * 0.7..high * 1.4).log_scale())?;
        chart
            .configure_mesh()
            .x_desc("writes offered a second")
            .y_desc("latency, ms")
            .light_line_style(WHITE)
            .draw()?;
        for (server, (name, line)) in lines.into_iter().enumerate().filter(|(_, (_, line))| !line.is_empty())
        {
            let color = COLORS[server % COLORS.len()];
            let dots = line.iter().map(|point| Circle::new(*point, 3, color.filled())).collect::<Vec<_>>();
            chart
                .draw_series(LineSeries::new(line, color.stroke_width(2)))?
                .label(name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], color.stroke_width(2)));
            chart.draw_series(dots)?;
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .border_style(BLACK)
            .background_style(WHITE)
            .draw()?;
        area.present()?;
    }
    Ok(Some(picture))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::results::Sample;
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        assert_eq!([grouped(7.25), grouped(999.6), grouped(1_234_567.0)], ["7.2", "1,000", "1,234,567"]);
    }

    #[test]
    fn pictures_show_what_was_measured() {
        let mut results = Results::default();
        assert!(bars(&results, Figure::Rate, "").unwrap().is_none() && curves(&results).unwrap().is_none());
        for (server, rate) in [("a", 2_000.0), ("b", 1_000.0)] {
            results.turn(1, server);
            let latencies = Some([Duration::from_millis(1); 3]);
            for work in ["put 10x100", "put at 1000/s", "put at 2000/s"] {
                results.add(work, Sample { rate, latencies, ..Sample::default() });
            }
        }
        assert!(bars(&results, Figure::Rate, "").unwrap().unwrap().contains("2,000 a"));
        assert!(curves(&results).unwrap().unwrap().contains("polyline"));
    }
}
