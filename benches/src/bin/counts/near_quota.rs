//! Counts what a put costs above 80% of the quota, where a member counts the growth of each prefix.
//!
//! The same puts go to two equal stores with different quotas. Both are over half full, so reclaim works alike in them.

use std::error::Error;

use kontiki_tests::harness::requests::put;
use load::random_value;
use prost::Message;

use crate::in_process::{Client, Member};
use crate::instructions::{count_sections, end_section};
use crate::request::{KEYS, Request, VALUE_LEN};

/// The highest accepted percentage by which the instructions of a put may rise.
pub(crate) const RISE_PERCENT_MAX: f64 = 5.0;

/// The size of the store when the counted puts begin.
const STORE_BYTES: u64 = 10 << 20;

/// The quotas, of which the store then fills 62% and 81%.
const QUOTA_BYTES: [u64; 2] = [STORE_BYTES * 100 / 62, STORE_BYTES * 100 / 81];

/// The number of prefixes to which the puts go.
const RESOURCES: u64 = 50;

/// Returns the percentage by which a put takes more instructions in the fuller store.
pub(crate) fn measure() -> Result<f64, Box<dyn Error>> {
    let counts = count_sections(&["--serve-near-quota"], QUOTA_BYTES.len())?;
    Ok(100.0 * (counts[1] as f64 / counts[0] as f64 - 1.0))
}

/// Serves the puts with each quota, in a section of its own.
pub(crate) fn serve() -> Result<(), Box<dyn Error>> {
    let object = |number| {
        let key = format!("/registry/resource-{}/default/{}", number % RESOURCES, number % KEYS);
        put(key, random_value(number, VALUE_LEN)).encode_to_vec()
    };
    let large = |number| put(format!("/registry/secrets/{number}"), vec![0; 15_000]).encode_to_vec();
    for quota_bytes in QUOTA_BYTES {
        let member = &mut Member::open_with_quota(false, quota_bytes);
        let mut client = Client::connect(member, Request::Put)?;
        for _ in 0..KEYS / 100 {
            client.exchange_messages(member, 100, object)?;
        }
        while member.db_size() < STORE_BYTES {
            client.exchange_messages(member, 1, large)?;
        }
        member.set_counting(true);
        let (in_flight, batches) = Request::Put.batches();
        for _ in 0..batches {
            client.exchange_messages(member, in_flight, object)?;
        }
        end_section();
    }
    Ok(())
}
