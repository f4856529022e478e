//! Enables authentication, with one ordinary user that does the work.

use anyhow::Result;
use kontiki_tests::harness::auth::{add_admin, call_auth};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::proto::{authpb, etcdserverpb as pb};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::wire::Conn;
use kontiki_tests::harness::workload::{PREFIX, PREFIX_END};

/// The name, password and role of the user. It may use the keys of the workload, and those that begin with `app/`.
pub(super) const USER: &str = "app";
/// The number of members that the faults create, including the first three.
const MEMBERS_MAX: usize = 6;
const PERMISSION_DENIED: i32 = 7;

pub(super) fn enable_auth(cluster: &Cluster) -> Result<()> {
    let address = cluster.clients()[0];
    let mut client = Client::open(address)?;
    add_admin(&mut client, "root")?;
    // The harness administers each member with that member's certificate.
    (0..MEMBERS_MAX).try_for_each(|number| add_admin(&mut client, &format!("m{number}")))?;

    call_auth(&mut client, "RoleAdd", &pb::AuthRoleAddRequest { name: USER.into() })?;
    for (key, end) in [(PREFIX, PREFIX_END), ("app/", "app0")] {
        let perm_type = authpb::permission::Type::Readwrite as i32;
        let perm = Some(authpb::Permission { perm_type, key: key.into(), range_end: end.into() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: USER.into(), perm };
        call_auth(&mut client, "RoleGrantPermission", &grant)?;
    }
    let user = pb::AuthUserAddRequest { name: USER.into(), password: USER.into(), ..Default::default() };
    call_auth(&mut client, "UserAdd", &user)?;
    let grant = pb::AuthUserGrantRoleRequest { user: USER.into(), role: USER.into() };
    call_auth(&mut client, "UserGrantRole", &grant)?;
    call_auth(&mut client, "AuthEnable", &pb::AuthEnableRequest {})?;

    let tls = cluster.tls_client_as(USER, &["h2"]).expect("the cluster uses TLS");
    for member in cluster.clients() {
        let read = Client::from(Conn::open_tls(member, &tls)?).range(&get("other"))?;
        assert_eq!(read.err().map(|status| status.code), Some(PERMISSION_DENIED), "a read outside the role");
    }
    Ok(())
}
