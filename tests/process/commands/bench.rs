//! Checks that `kontiki bench` leaves a server with a small quota as it found it, apart from history.

use anyhow::Result;
use rustix::process::Signal;

use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::Tools;

test_against_each_server!(bench_stays_below_the_quota_and_leaves_no_keys);
test_against_each_server!(nospace_alarm_is_reported);

fn bench_stays_below_the_quota_and_leaves_no_keys(tools: &Tools, binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &["--quota-backend-bytes=8388608"])?;
    let shell = tools.with(format!("--endpoints {}", server.client()));
    let no_keys_are_left = || shell.kontiki("get '' --prefix --count-only").map(|count| count.prints("0\n"));

    shell.kontiki("put lost v")?.succeeds();
    shell.kontiki("del lost")?.succeeds();
    let refusal = shell.kontiki("bench put --rate 100000")?.fails_with("raise --quota-backend-bytes");
    refusal
        .mentions("Lower --rate")
        .require(|refusal| !refusal.contains("compact"), "not advise a compaction");
    shell.kontiki("bench get")?.fails_with("raise --quota-backend-bytes");
    assert_eq!(shell.revision()?, 3, "a benchmark that was refused has written");

    // A slow machine may not sustain even this rate, so the exit status is not checked.
    shell.kontiki("bench put --rate 10 --seconds 1")?.mentions("at most 10 writes");
    let writes = shell.revision()? - 3;
    assert!(writes <= 11, "10 puts and their deletion took {writes} revisions");
    no_keys_are_left()?;
    shell.kontiki("get lost --rev 2")?.prints("lost\nv\n");

    let mut bench = shell.spawn("bench get --rate 10 --keys 5000")?;
    bench.wait_for_line("Writing the keys:", HANG_TIMEOUT);
    // Stopping and continuing a process interrupts its waits, which must not end the run.
    for signal in [Signal::STOP, Signal::CONT] {
        bench.signal(signal)?;
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    bench.signal(Signal::INT)?;
    let status = bench.wait(HANG_TIMEOUT)?.and_then(|status| status.code());
    let output = bench.lines().join("\n");
    assert!(status == Some(1) && output.contains("interrupted"), "after Ctrl-C: {status:?}: {output}");
    no_keys_are_left()?;

    // Values of a little more than half a page waste the most space in etcd.
    for value_size in [2100, 256] {
        let line = format!("bench put --seconds 3600 --value-size {value_size}");
        shell.kontiki(&line)?.exits_partially_with("to stay below the quota");
        no_keys_are_left()?;
        shell.kontiki("status")?.succeeds();
        shell.etcdctl(&format!("compaction --physical {}", shell.revision()?))?;
        shell.etcdctl("defrag")?;
    }

    shell.kontiki("put kontiki-bench/mine v")?.succeeds();
    shell.kontiki("bench put")?.fails_with("already has 1 key");
    shell.kontiki("del kontiki-bench/mine")?.mentions("Deleted 1 key");
    Ok(())
}

fn nospace_alarm_is_reported(tools: &Tools, binary: &Binary) -> Result<()> {
    let full = Server::start(binary, &["--quota-backend-bytes=1"])?;
    let shell = tools.with(format!("--endpoints {}", full.client()));
    shell.kontiki("put k v")?.fails_with("The quota or a disk is full");
    shell
        .kontiki_until("status", |status| status.has_failed_with("Member m0 has raised the NOSPACE alarm"))?;
    shell.kontiki("bench put")?.fails_with("NOSPACE alarm is active");
    Ok(())
}
