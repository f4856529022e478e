//! Checks that the alert rules and the dashboard refer only to metrics and runbooks that exist.
//!
//! A rule with a misspelled or renamed metric is valid PromQL, and silently never fires. These tests need no other
//! program, so they run in CI. `tests/deploy/run.sh` evaluates the rules and queries with Prometheus.

use std::fs;
use std::path::Path;

const ALERTS: &str = "deploy/helm/kontiki/monitoring/alerts.yaml";
const DASHBOARD: &str = "deploy/helm/kontiki/monitoring/dashboard.json";

/// The page that is generated from the server's metrics.
const SERVER_METRICS: &str = "docs/reference/metrics.md";

/// The file that registers the metrics of the backup process, which are all counters and gauges.
const BACKUP_METRICS: &str = "backup/src/run/monitor.rs";

/// The prefixes by which the name of a metric is told from other words.
const METRIC_PREFIXES: [&str; 5] = ["etcd_", "grpc_server_", "kontiki_", "os_", "process_"];

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

/// Returns the names of the series that the server and the backup process export.
fn exported_series() -> Vec<String> {
    let backup = read(BACKUP_METRICS);
    let literals = backup.split('"').filter(|literal| literal.starts_with("kontiki_backup_"));
    let mut series: Vec<String> = literals.map(str::to_owned).collect();
    for row in read(SERVER_METRICS).lines() {
        let mut cells = row.split('|').skip(1).map(|cell| cell.trim_matches([' ', '`']));
        match (cells.next(), cells.next()) {
            (Some(name), Some("counter" | "gauge")) => series.push(name.to_owned()),
            (Some(name), Some("histogram")) => {
                series.extend(["bucket", "count", "sum"].map(|suffix| format!("{name}_{suffix}")));
            }
            _ => {}
        }
    }
    series
}

#[test]
fn alerts_and_dashboard_use_only_exported_metrics() {
    let exported = exported_series();
    for file in [ALERTS, DASHBOARD] {
        let text = read(file);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let mut names: Vec<&str> =
            words.filter(|word| METRIC_PREFIXES.iter().any(|prefix| word.starts_with(prefix))).collect();
        assert!(!names.is_empty(), "{file} names no metric");
        names.retain(|name| !exported.iter().any(|series| series == name));
        assert!(names.is_empty(), "{file} uses metrics that do not exist: {names:?}");
    }
}

/// Returns the anchor that a Markdown heading gets.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase();
    title.replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

#[test]
fn each_alert_has_a_summary_a_runbook_a_test_and_a_row_in_the_guide() {
    let (alerts, tests, guide) =
        (read(ALERTS), read("tests/deploy/alerts.yaml"), read("docs/guides/monitoring.md"));
    let rules: Vec<&str> = alerts.split("- alert: ").skip(1).collect();
    assert!(!rules.is_empty(), "{ALERTS} has no rules");
    for rule in rules {
        let name = rule.lines().next().unwrap();
        let annotation = |key: &str| {
            let value = rule.lines().find_map(|line| line.trim().strip_prefix(key));
            value.unwrap_or_else(|| panic!("{name} has no `{key}`"))
        };
        annotation("summary: ");
        let (page, section) = annotation("runbook: ").split_once('#').expect("a runbook names a section");
        let exists = read(page).lines().any(|line| line.starts_with('#') && anchor(line) == section);
        assert!(exists, "the runbook of {name} is missing: {page} has no section {section}");
        assert!(tests.contains(&format!("- alertname: {name}\n")), "no test makes {name} fire");
        assert!(guide.contains(&format!("| `{name}` |")), "the monitoring guide does not list {name}");
    }
}
