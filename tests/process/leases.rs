//! Checks the expiry of thousands of leases. The scenario and its assertions are in [`leases`].

use anyhow::Result;
use kontiki_tests::scenarios::leases;

use crate::subject;

/// Half of the leases are renewed, outlive the others, and expire once the renewals stop.
#[test]
#[ignore = "must renew leases within their TTLs of a few seconds"]
fn every_lease_expires_once_and_none_expires_early() -> Result<()> {
    leases::run(&subject::default()?, subject::size(10_000, 100_000)).map(drop)
}
