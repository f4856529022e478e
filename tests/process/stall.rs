//! Checks that stalled disk reads do not hold up the requests that need no disk read.

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::requests::get;
use kontiki_tests::scenarios::stall::{self, COLD_READS, PUT_LEN, cold_key, resident_key};

use crate::subject;

/// The number of gets, and of puts, that must overtake a cold read. It is enough for a checkpoint, and far
/// more than the number of disk reads that the cold keys need.
const OVERTAKING_REQUESTS: u64 = 500;
/// The number of attempts. On a slow machine, the cold reads may finish first although they block nothing.
const ATTEMPTS: u64 = 5;

/// All requests share one connection, so the server receives the cold reads first. If it waited for the disk,
/// it would therefore finish all of them before it had responded to the later requests.
#[test]
#[ignore = "waits for reads that are stalled for seconds"]
fn cached_keys_are_served_while_cold_reads_are_stalled() -> Result<()> {
    let server = stall::start(&subject::kontiki()?)?;
    let value = vec![b'a'; PUT_LEN];
    for attempt in 0..ATTEMPTS {
        let mut client = Client::open(server.client())?;
        let mut cold_reads = Vec::new();
        for number in attempt * COLD_READS..(attempt + 1) * COLD_READS {
            cold_reads.push(client.start("/etcdserverpb.KV/Range", &get(cold_key(number)))?);
        }
        for key in (0..OVERTAKING_REQUESTS).map(resident_key) {
            assert_eq!(expect_ok(client.range(&get(&key[..])))?.kvs.len(), 1);
            expect_ok(client.put(&key, &value))?;
        }
        if cold_reads.iter().any(|&stream| !client.conn().has_ended(stream)) {
            return Ok(());
        }
    }
    panic!("the cold reads finished before the requests for cached keys in all {ATTEMPTS} attempts");
}
