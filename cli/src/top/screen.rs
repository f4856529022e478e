//! Formats the report of `kontiki top`, and draws it on a terminal.

use std::io::{self, Write};

use console::{Term, measure_text_width, truncate_str};
use net::usage::{ClientUsage, Measure, Rates, UsageReport};

use super::ClusterUsage;
use crate::output::{counted, printable, size, table};

/// Switches to the terminal's alternate screen, hides the cursor, and keeps wide characters from wrapping a line.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Reverses [`ENTER`], which brings back the earlier contents of the terminal.
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const MOVE_TO_TOP: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[2K";
const CLEAR_BELOW: &str = "\x1b[J";

/// A port is named if it has at least this share of its client's traffic.
const PORT_SHARE_MIN: f64 = 0.3;
/// A share that is at least this large is not printed, because the rest may be sampling error.
const WHOLE_SHARE_MIN: f64 = 0.95;

/// The width of a report that is not printed on a terminal.
const DEFAULT_WIDTH: usize = 100;
const CLIENT_HEADER: [&str; 9] =
    ["REQ/S", "IN/S", "OUT/S", "SLOWED/S", "CLIENT", "PORT", "USER", "MAIN PREFIX", "USER AGENT"];
/// The columns that are narrowed, in this order, until a table fits, and the width that each keeps in that step.
const NARROWING: [(&str, usize); 9] = [
    ("USER AGENT", 14),
    ("PORT", 8),
    ("USER", 14),
    ("MAIN PREFIX", 24),
    ("USER AGENT", 10),
    ("USER", 8),
    ("MAIN PREFIX", 11),
    ("CLIENT", 15),
    ("PREFIX", 11),
];

/// Returns the number of columns that a report may fill.
pub(super) fn width() -> usize {
    Term::stdout().size_checked().map_or(DEFAULT_WIDTH, |(_, width)| width.into())
}

/// The terminal on standard output, which is restored when this value is dropped.
pub(super) struct Screen {
    term: Term,
    footer: &'static str,
}

impl Screen {
    pub(super) fn open(footer: &'static str) -> io::Result<Screen> {
        let mut screen = Screen { term: Term::stdout(), footer };
        screen.term.write_all(ENTER.as_bytes())?;
        Ok(screen)
    }

    /// Replaces the contents of the screen with as much of `usage` as fits.
    pub(super) fn draw(&mut self, usage: &ClusterUsage, measure: Measure) -> io::Result<()> {
        let (height, width) = self.term.size();
        // The last line stays free for the cursor, so that the screen does not scroll.
        let lines = render(usage, measure, usize::from(height).saturating_sub(1), width.into());
        let mut frame = MOVE_TO_TOP.to_owned();
        for line in lines {
            frame.extend([CLEAR_LINE, &truncate_str(&line, width.into(), ""), "\n"]);
        }
        frame.extend([CLEAR_BELOW, &truncate_str(self.footer, width.into(), "")]);
        self.term.write_all(frame.as_bytes())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // If the terminal has gone, there is nothing to restore.
        let _ = self.term.write_all(LEAVE.as_bytes());
    }
}

/// Returns one line for each member whose traffic is not included.
pub(super) fn member_errors(usage: &ClusterUsage) -> Vec<String> {
    let failed = usage.members.iter().filter_map(|member| Some((&member.name, member.error.as_ref()?)));
    failed.map(|(name, error)| format!("  {}: {error}", printable(name.as_bytes()))).collect()
}

/// Formats `cluster`, which is sorted by `measure`, as at most `lines_max` lines with tables of `width` columns.
pub(super) fn render(
    cluster: &ClusterUsage,
    measure: Measure,
    lines_max: usize,
    width: usize,
) -> Vec<String> {
    let (usage, errors) = (&cluster.usage, member_errors(cluster));
    let [requests, received, sent] = rate_cells(&usage.total);
    let mut lines = vec![format!(
        "{}, last {:.0} s: {requests} requests/s, {received}/s in, {sent}/s out",
        counted((cluster.members.len() - errors.len()) as u64, "member"),
        usage.window_seconds,
    )];
    if !errors.is_empty() {
        lines.push(format!("Not included: {}", counted(errors.len() as u64, "member")));
        lines.extend(errors);
    }
    if usage.hides_prefixes {
        lines.push("Key prefixes are hidden by --kontiki-key-prefix-depth=0.".to_owned());
    }
    // Each table needs a blank line and a header. A table that is short leaves its space to the other one.
    let rows_max = lines_max.saturating_sub(lines.len() + 4);
    let client_count = usage.clients.len().min(rows_max - usage.prefixes.len().min(rows_max / 2));
    let clients = shown_clients(usage, client_count).map(|client| client_row(client, measure));
    let prefixes = usage.prefixes.iter().take(rows_max - client_count);
    let prefixes = prefixes.map(|row| [&rate_cells(&row.rates)[..], &[prefix_cell(&row.prefix)]].concat());
    let clients = fitted_table(&CLIENT_HEADER, &[0, 1, 2, 3], clients.collect(), width);
    let prefixes = fitted_table(&["REQ/S", "IN/S", "OUT/S", "PREFIX"], &[0, 1, 2], prefixes.collect(), width);
    for text in [Some(clients), (!usage.prefixes.is_empty()).then_some(prefixes)].into_iter().flatten() {
        lines.push(String::new());
        lines.extend(text.lines().map(str::to_owned));
    }
    lines.truncate(lines_max);
    lines
}

/// Formats a table, and shortens its cells as far as [`NARROWING`] allows if it is wider than `width`.
fn fitted_table(header: &[&str], numeric: &[usize], mut rows: Vec<Vec<String>>, width: usize) -> String {
    for (name, width_min) in NARROWING {
        let Some(column) = header.iter().position(|title| *title == name) else { continue };
        let width_of = |column: usize| {
            rows.iter().map(|row| measure_text_width(&row[column])).fold(header[column].len(), usize::max)
        };
        let total = (0..header.len()).map(width_of).sum::<usize>() + 2 * (header.len() - 1);
        let allowed = (width_of(column) + width).saturating_sub(total).max(width_min);
        for cell in
            rows.iter_mut().map(|row| &mut row[column]).filter(|cell| measure_text_width(cell) > allowed)
        {
            *cell = shorten(name, cell, allowed);
        }
    }
    table(header, numeric, rows)
}

/// Shortens a cell of the column `name`. Prefixes and addresses differ at their ends, and names at their starts.
fn shorten(name: &str, cell: &str, width: usize) -> String {
    let reversed = |text: &str| text.chars().rev().collect::<String>();
    let without_share =
        cell.rsplit_once(" (").filter(|_| cell.ends_with("%)")).map_or(cell, |(text, _)| text);
    match name {
        "PORT" => cell.chars().take_while(char::is_ascii_digit).collect(),
        "USER" | "USER AGENT" => truncate_str(cell, width, "...").into_owned(),
        _ => reversed(&truncate_str(&reversed(without_share), width, "...")),
    }
}

/// Returns `count` clients in the order of the report. Up to half of them are chosen because they were slowed
/// down, which a client with little traffic can be too.
fn shown_clients(usage: &UsageReport, count: usize) -> impl Iterator<Item = &ClientUsage> {
    let slowed = usage.most_slowed(count / 2);
    let mut other_rows = 0..count - slowed.len();
    usage.clients.iter().filter(move |client| {
        slowed.iter().any(|slowed| std::ptr::eq(*slowed, *client)) || other_rows.next().is_some()
    })
}

fn client_row(client: &ClientUsage, measure: Measure) -> Vec<String> {
    // A client that only receives watch events makes no requests for its prefix.
    let main_rates = client.prefixes.first().map_or(&client.rates, |row| &row.rates);
    let measure = if main_rates.of(measure) > 0.0 { measure } else { Measure::Bytes };
    let share = |part: &Rates| part.of(measure) / client.rates.of(measure);
    let with_share = |text: String, part: &Rates| match share(part) {
        share if share < WHOLE_SHARE_MIN => format!("{text} ({:.0}%)", 100.0 * share),
        _ => text,
    };
    let ports = client.ports.iter().filter(|port| share(&port.rates) >= PORT_SHARE_MIN).take(2);
    let ports: Vec<_> = ports.map(|port| with_share(port.port.to_string(), &port.rates)).collect();
    let name =
        |name: &Option<String>| name.as_ref().map_or("-".to_owned(), |name| printable(name.as_bytes()));
    let cells = [
        if client.is_slowed() { request_rate(client.slowed_requests_per_second) } else { "-".to_owned() },
        client.address.map_or("Unix socket".to_owned(), |address| address.to_string()),
        match client.address {
            None => "-".to_owned(),
            Some(_) if ports.is_empty() => "many".to_owned(),
            Some(_) => ports.join(", "),
        },
        name(&client.user),
        client
            .prefixes
            .first()
            .map_or("-".to_owned(), |row| with_share(prefix_cell(&row.prefix), &row.rates)),
        name(&client.user_agent),
    ];
    rate_cells(&client.rates).into_iter().chain(cells).collect()
}

fn prefix_cell(prefix: &str) -> String {
    if prefix.is_empty() { "(no slash)".to_owned() } else { printable(prefix.as_bytes()) }
}

fn request_rate(per_second: f64) -> String {
    let decimals = usize::from(per_second < 10.0);
    format!("{per_second:.decimals$}")
}

fn rate_cells(rates: &Rates) -> [String; 3] {
    [
        request_rate(rates.requests_per_second),
        size(rates.received_bytes_per_second.round() as u64),
        size(rates.sent_bytes_per_second.round() as u64),
    ]
}

#[cfg(test)]
mod tests {
    use net::usage::{PortUsage, PrefixUsage};

    use super::*;
    use crate::top::MemberState;

    fn rates(requests_per_second: f64) -> Rates {
        Rates { requests_per_second, received_bytes_per_second: 2048.0, sent_bytes_per_second: 30.0 }
    }

    fn cluster(clients: usize, prefixes: usize) -> ClusterUsage {
        let prefix = PrefixUsage { prefix: "jobs\n/".into(), rates: rates(99.0) };
        let client = ClientUsage {
            address: Some([10, 0, 0, 7].into()),
            user: None,
            user_agent: Some("\x1b[2J".into()),
            rates: rates(100.0),
            slowed_requests_per_second: 0.0,
            ports: [(41, 60.0), (42, 30.0), (43, 10.0)]
                .map(|(port, rate)| PortUsage { port, rates: rates(rate) })
                .into(),
            prefixes: vec![prefix.clone()],
        };
        let members = [("a", None), ("b", Some("connection refused".to_owned()))];
        ClusterUsage {
            members: members.map(|(name, error)| MemberState { name: name.into(), error }).into(),
            usage: UsageReport {
                window_seconds: 5.2,
                total: rates(100.0),
                clients: vec![client; clients],
                prefixes: vec![prefix; prefixes],
                hides_prefixes: false,
            },
            needs_login: false,
        }
    }

    #[test]
    fn report_names_missing_members_and_busy_ports_and_escapes_names() {
        let expected = [
            "1 member, last 5 s: 100 requests/s, 2.0 KiB/s in, 30 B/s out",
            "Not included: 1 member",
            "  b: connection refused",
            "",
            "REQ/S     IN/S  OUT/S  SLOWED/S  CLIENT    PORT                USER  MAIN PREFIX  USER AGENT",
            r"  100  2.0 KiB   30 B         -  10.0.0.7  41 (60%), 42 (30%)  -     jobs\n/      \u{1b}[2J",
            "",
            "REQ/S     IN/S  OUT/S  PREFIX",
            r"   99  2.0 KiB   30 B  jobs\n/",
        ];
        assert_eq!(render(&cluster(1, 1), Measure::Requests, usize::MAX, 100), expected);
    }

    #[test]
    fn long_cells_are_shortened_to_fit_100_columns() {
        let mut cluster = cluster(1, 1);
        cluster.usage.prefixes[0].prefix = "/long".repeat(40);
        let client = &mut cluster.usage.clients[0];
        client.rates.received_bytes_per_second = 1e6;
        client.rates.sent_bytes_per_second = 1e6;
        client.address = Some([0xabcd_u16; 8].into());
        client.user = Some("kube-apiserver-etcd-client".into());
        client.user_agent = Some("é".repeat(60));
        client.ports[0].port = 57544;
        client.prefixes[0] = PrefixUsage { prefix: "/registry/leases/".into(), rates: rates(50.0) };
        let lines = render(&cluster, Measure::Requests, usize::MAX, 100);
        assert!(lines.iter().all(|line| measure_text_width(line) <= 100), "{lines:#?}");
        assert!(lines[5].contains(":abcd  57544  kube-...  .../leases/  ééé"), "{lines:#?}");
        assert!(!render(&cluster, Measure::Requests, usize::MAX, 300).concat().contains("..."));
    }

    #[test]
    fn slowed_client_is_shown_although_busier_ones_fill_the_terminal() {
        let mut cluster = cluster(30, 0);
        cluster.usage.clients[29].slowed_requests_per_second = 2.5;
        let lines = render(&cluster, Measure::Requests, 12, 100);
        assert_eq!(lines.iter().filter(|line| line.contains("10.0.0.7")).count(), 5);
        assert!(lines.last().unwrap().contains(" 2.5  10.0.0.7"), "{lines:#?}");
    }

    #[test]
    fn tables_share_the_height_of_the_terminal() {
        for (clients, prefixes, expected) in [(30, 30, (8, 8)), (2, 30, (2, 14)), (30, 3, (13, 3))] {
            let lines = render(&cluster(clients, prefixes), Measure::Bytes, 23, 100);
            let rows = |start| lines.iter().filter(|line| line.trim_start().starts_with(start)).count();
            assert_eq!((rows("100 "), rows("99 ")), expected);
        }
        (0..12).for_each(|height| {
            assert_eq!(render(&cluster(30, 30), Measure::Bytes, height, 100).len(), height)
        });
    }
}
