//! Checks that `kontiki backup run` exits at its start if no retry could succeed.

use anyhow::Result;
use kontiki_tests::harness::auth::call_auth;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::authpb::Permission;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::server::{Binary, Server};

use super::PROGRESS_TIMEOUT;
use super::storage::Storage;

/// Runs `tool` with one wrong setting after another, against a member of `source` that has authentication.
pub(super) fn end_the_first_start(tool: &Binary, source: &Binary, storage: &Storage) -> Result<()> {
    let server = Server::start(source, &["--bcrypt-cost=4"])?;
    enable_auth(&mut Client::open(server.client())?)?;
    let (url, endpoint) = (storage.url(), server.client().to_string());
    let args = ["backup", "run", "--endpoints", &endpoint, "--command-timeout=30s"];
    let expect_exit = |tool: &Binary, user: &str, url: &str, text: &str| -> Result<()> {
        let result = tool.run(&[&args[..], &["--user", user, "--to", url]].concat(), PROGRESS_TIMEOUT)?;
        let output = result.output.join("\n");
        assert!(
            result.status.code() == Some(1) && output.contains(text),
            "a backup that should fail with {text:?} ended with {}: {output}",
            result.status
        );
        Ok(())
    };
    let with_variable = |variable: &str| {
        let mut tool = tool.clone();
        tool.launcher.extend(["env".into(), variable.into()]);
        tool
    };
    expect_exit(tool, "root:wrong", &url, "Check --user and --password")?;
    expect_exit(tool, "reader:secret", &url, "needs a user with the root role")?;
    let invalid = with_variable("AWS_ENDPOINT_URL=ftp://localhost");
    expect_exit(&invalid, "root:secret", "s3://bucket", "AWS_ENDPOINT_URL must be")?;
    if url.starts_with("s3://") {
        expect_exit(tool, "root:secret", "s3://absent", ": NoSuchBucket: ")?;
        expect_exit(
            &with_variable("AWS_ACCESS_KEY_ID=wrong"),
            "root:secret",
            &url,
            ": InvalidAccessKeyId: ",
        )?;
        let wrong_secret = with_variable("AWS_SECRET_ACCESS_KEY=wrong");
        expect_exit(&wrong_secret, "root:secret", &url, ": SignatureDoesNotMatch: ")?;
    }

    // A cluster that cannot be reached may still come up. Nothing listens on port 1.
    let process = tool.spawn(["backup", "run", "--endpoints=127.0.0.1:1", "--to", &url])?;
    assert!(
        process.wait_for_line("will be retried", PROGRESS_TIMEOUT),
        "a backup did not wait for its cluster: {:?}",
        process.lines()
    );
    Ok(())
}

/// Enables authentication with the users `root` and `reader`. The latter may read keys but not take a
/// snapshot.
fn enable_auth(client: &mut Client) -> Result<()> {
    call_auth(client, "RoleAdd", &pb::AuthRoleAddRequest { name: "reader".into() })?;
    let all = Permission { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm: Some(all) };
    call_auth(client, "RoleGrantPermission", &grant)?;
    for name in ["root", "reader"] {
        let user =
            pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
        call_auth(client, "UserAdd", &user)?;
        call_auth(
            client,
            "UserGrantRole",
            &pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() },
        )?;
    }
    Ok(call_auth(client, "AuthEnable", &pb::AuthEnableRequest {})?)
}
