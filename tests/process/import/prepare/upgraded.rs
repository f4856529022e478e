//! Switches a member whose directory has run several releases of etcd in turn.

use anyhow::Result;
use kontiki_tests::harness::auth::call_auth;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::rollback::minor_version;
use kontiki_tests::harness::server::{Binary, Site};

use super::{Import, Voter, start, wait_for_cluster_version};

/// Only etcd 3.4 takes Raft snapshots, so no successor has recorded Raft's configuration in the WAL. That still has a
/// password of etcd 3.4.
#[test]
#[ignore = "needs etcd 3.4, 3.5 and 3.6"]
fn member_that_began_on_etcd_3_4_is_switched() -> Result<()> {
    let successors = [Binary::etcd_3_5()?, Binary::etcd_3_6()?];
    for (upgrades, import) in
        [1, 2].into_iter().flat_map(|n| [(n, Import::Unprepared), (n, Import::Prepared)])
    {
        let oldest = Binary::etcd_3_4()?.with_flags(&["--snapshot-count=10"]);
        let mut voter = Voter::start_at(&oldest, Site::new("upgraded")?, &[])?;
        let user =
            pb::AuthUserAddRequest { name: "old".into(), password: "old".into(), ..Default::default() };
        call_auth(&mut voter.client()?, "UserAdd", &user)?;
        for etcd in &successors[..upgrades] {
            let site = voter.server.terminate()?.1;
            voter.server = start(etcd, site, &voter.flags)?;
            wait_for_cluster_version(voter.address(), &minor_version(etcd)?)?;
            voter.write()?;
        }
        if import == Import::Prepared {
            voter.prepare()?;
        }
        voter.switch(import)?.verify_files()?;
    }
    Ok(())
}
