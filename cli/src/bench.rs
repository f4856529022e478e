//! `kontiki bench`: how fast a server of etcd's API answers, any of them, and how long it takes at a rate that does not wait
//! for it.

use std::fs;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use load::{Method, Pace, Plan, Summary, Target, VALUE_LEN_MAX, Workload, call, run_watched};

const USAGE: &str = "\
Usage:
  kontiki bench put|txn|get|get-serializable [flags]
      Asks a server for random keys, below kontiki-bench/, and deletes them in the end.
      --endpoint HOST:PORT   the server (127.0.0.1:2379)
      --rate N               requests a second, whatever the server does: latency counts from when a request was due, so
                             that no stall is left out; without it, all clients ask again as soon as they are answered
      --connections N        connections (10)
      --clients N            clients of each (10)
      --seconds N            for how long (10)
      --keys N               how many keys there are (100000)
      --value-size N         bytes of a value, up to 65000 (256)
      --cacert FILE          speak TLS, and trust whom this names
      --cert FILE --key FILE what to show for it
";

/// All keys begin with this.
const PREFIX: &str = "kontiki-bench/";
/// What is told of latencies.
const QUANTILES: [(&str, f64); 6] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999), ("max", 1.0)];

/// What the command line asks for.
struct Wanted {
    method: Method,
    endpoint: String,
    rate: Option<f64>,
    connections: usize,
    clients: usize,
    seconds: u64,
    keys: u64,
    value_len: usize,
    authorities: Option<String>,
    certificate: Option<(String, String)>,
}

/// Runs the tool with the arguments behind `bench`.
pub fn run(arguments: &[String]) -> ExitCode {
    let wanted = match parse(arguments) {
        Ok(wanted) => wanted,
        Err(error) => {
            eprint!("{error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match measure(&wanted) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{}: {error}", wanted.endpoint);
            ExitCode::FAILURE
        }
    }
}

fn parse(arguments: &[String]) -> Result<Wanted, String> {
    let (method, flags) = arguments.split_first().ok_or("what is to be measured?")?;
    let method = match method.as_str() {
        "put" => Method::Put,
        "txn" => Method::Txn,
        "get" => Method::Get,
        "get-serializable" => Method::SerializableGet,
        other => return Err(format!("{other} is not put, txn, get or get-serializable")),
    };
    let mut wanted = Wanted {
        method,
        endpoint: "127.0.0.1:2379".to_owned(),
        rate: None,
        connections: 10,
        clients: 10,
        seconds: 10,
        keys: 100_000,
        value_len: 256,
        authorities: None,
        certificate: None,
    };
    let (mut certificate, mut key) = (None, None);
    let mut flags = flags.iter();
    while let Some(flag) = flags.next() {
        // Both --flag=value and --flag value, as etcdctl takes them.
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None => (flag.as_str(), flags.next().ok_or_else(|| format!("{flag} needs a value"))?.clone()),
        };
        let count = || match value.parse::<u64>() {
            Ok(count) if count > 0 => Ok(count),
            _ => Err(format!("{name}: {value} is no number above 0")),
        };
        match name {
            "--endpoint" | "--endpoints" => {
                value
                    .trim_start_matches("https://")
                    .trim_start_matches("http://")
                    .clone_into(&mut wanted.endpoint);
            }
            "--rate" => wanted.rate = Some(count()? as f64),
            "--connections" => wanted.connections = count()? as usize,
            "--clients" => wanted.clients = count()? as usize,
            "--seconds" => wanted.seconds = count()?,
            "--keys" => wanted.keys = count()?,
            "--value-size" if count()? > VALUE_LEN_MAX as u64 => {
                return Err(format!("{name}: at most {VALUE_LEN_MAX}"));
            }
            "--value-size" => wanted.value_len = count()? as usize,
            "--cacert" => wanted.authorities = Some(value),
            "--cert" => certificate = Some(value),
            "--key" => key = Some(value),
            _ => return Err(format!("unknown flag {name}")),
        }
    }
    wanted.certificate = match (certificate, key) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        _ => return Err("--cert and --key go together".to_owned()),
    };
    Ok(wanted)
}

/// False if some requests failed.
fn measure(wanted: &Wanted) -> io::Result<bool> {
    let target = target(wanted)?;
    let keys = wanted.keys;
    let workload = Workload { method: Method::Put, prefix: PREFIX, keys, value_len: wanted.value_len };
    let filling = Plan {
        workload,
        connections: wanted.connections,
        pace: Pace::Closed { streams: wanted.clients },
        duration: Duration::from_secs(3600),
        requests: Some(keys),
        seed: 0,
    };
    let mut filled = carry_out("filling", &target, &filling)?;
    if filled.failures == 0 {
        let plan = Plan {
            workload: Workload { method: wanted.method, ..workload },
            pace: wanted.rate.map_or(filling.pace, |rate| Pace::Open { rate }),
            duration: Duration::from_secs(wanted.seconds),
            requests: None,
            seed: 1,
            ..filling
        };
        filled = carry_out("measuring", &target, &plan)?;
        print!("{}", report(&filled));
    }
    eprintln!("deleting the keys");
    (0..=u8::MAX).try_for_each(|group| delete(&target, group))?;
    match &filled.failure {
        Some(failure) => eprintln!("{} requests failed, the first with: {failure}", filled.failures),
        None if !filled.kept_up => eprintln!("the server does not keep up with this rate"),
        None => return Ok(true),
    }
    Ok(false)
}

fn target(wanted: &Wanted) -> io::Result<Target> {
    let no_address = || io::Error::other("it has no address; say HOST:PORT");
    let address: SocketAddr = wanted.endpoint.to_socket_addrs()?.next().ok_or_else(no_address)?;
    // An IPv6 address stands in brackets.
    let host = wanted.endpoint.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
    let Some(authorities) = &wanted.authorities else { return Ok(address.into()) };
    let read = |file: &str| fs::read(file).map_err(|error| io::Error::other(format!("{file}: {error}")));
    let shown = match &wanted.certificate {
        Some((certificate, key)) => Some((read(certificate)?, read(key)?)),
        None => None,
    };
    Target::from(address).secure(host, &read(authorities)?, shown).map_err(io::Error::other)
}

/// Runs it, and says every second how far it is.
fn carry_out(name: &str, target: &Target, plan: &Plan) -> io::Result<Summary> {
    let (mut told, mut told_at) = (0, Instant::now());
    run_watched(target, plan, &mut |answered| {
        let since = told_at.elapsed();
        if since >= Duration::from_secs(1) {
            eprintln!("{name}: {:.0} requests a second", (answered - told) as f64 / since.as_secs_f64());
            (told, told_at) = (answered, Instant::now());
        }
        ControlFlow::Continue(())
    })
}

fn report(summary: &Summary) -> String {
    let mut text = format!("{:.0} requests a second, {} in all\n", summary.rate(), summary.operations);
    for (name, quantile) in QUANTILES {
        text += &format!("{name:7} {:10.3} ms\n", summary.latencies.quantile(quantile).as_secs_f64() * 1e3);
    }
    text
}

/// Deletes the keys whose first two digits are those of `group`: few enough that nobody waits for it.
fn delete(target: &Target, group: u8) -> io::Result<()> {
    let first = format!("{PREFIX}{group:02x}");
    // `g` is behind all digits.
    let end = format!("{first}g");
    let mut message = Vec::new();
    for (field, key) in [(0x0a, first), (0x12, end)] {
        message.extend([field, key.len() as u8]);
        message.extend_from_slice(key.as_bytes());
    }
    call(target, "/etcdserverpb.KV/DeleteRange", &message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Wanted, String> {
        parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_are_taken_in_both_forms() {
        let wanted = parsed("put --rate=500 --connections 3 --endpoints http://[::1]:2379").unwrap();
        assert_eq!((wanted.rate, wanted.connections, &*wanted.endpoint), (Some(500.0), 3, "[::1]:2379"));
        for wrong in [
            "",
            "delete",
            "put --rate",
            "put --rate 0",
            "put --value-size 70000",
            "get --cert x",
            "get --fast yes",
        ] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
