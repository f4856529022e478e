//! Checks that `kontiki backup run` exits at its start if no retry could succeed.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use anyhow::Result;
use kontiki_tests::harness::auth::call_auth;
use kontiki_tests::harness::certificates::{CertFiles, CertificateAuthority};
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::authpb::Permission;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::scratch::{Scratch, free_ports};
use kontiki_tests::harness::server::{Binary, Server};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::PROGRESS_TIMEOUT;
use super::storage::Storage;
use crate::subject;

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

#[test]
fn wrong_certificate_or_unwritable_directory_ends_the_first_start() -> Result<()> {
    let (binary, scratch, [port]) = (subject::kontiki()?, Scratch::new("backup-tls")?, free_ports()?);
    let (authority, path) = (CertificateAuthority::new("backup"), |name| scratch.path().join(name));
    let member = authority.issue("member", &["127.0.0.1"]).write(scratch.path(), "member")?;
    let unknown = CertificateAuthority::new("other").issue("root", &[]).write(scratch.path(), "unknown")?;
    std::fs::write(path("ca.crt"), authority.pem())?;
    let flag = |name: &str, file: &std::path::Path| format!("--{name}={}", file.display());
    let _server = Server::start(
        &binary,
        &[
            &format!("--listen-client-urls=https://127.0.0.1:{port}"),
            &flag("cert-file", &member.certificate),
            &flag("key-file", &member.key),
            &flag("trusted-ca-file", &path("ca.crt")),
            "--client-cert-auth",
        ],
    )?;
    let (plain, secure) =
        (format!("--endpoints=127.0.0.1:{port}"), format!("--endpoints=https://127.0.0.1:{port}"));
    let (ca, to) = (flag("cacert", &path("ca.crt")), flag("to", &path("target")));
    let [trusted, untrusted] =
        [&member, &unknown].map(|files| [flag("cert", &files.certificate), flag("key", &files.key)]);
    let missing = [("TMPDIR".to_owned(), path("missing").display().to_string())];
    for (flags, variables, text) in [
        (&[&plain, &to][..], &[][..], "expects TLS"),
        (&[&secure, &to], &[], "Check --cacert"),
        (&[&secure, &to, &ca], &[], "Check --cacert"),
        (&[&secure, &to, &ca, &untrusted[0], &untrusted[1]], &[], "Check --cacert"),
        // Not even root can create a directory in sysfs.
        (&[&secure, &"--to=/sys/kernel/mm".into(), &ca, &trusted[0], &trusted[1]], &[], "cannot write"),
        (&[&secure, &to, &ca, &trusted[0], &trusted[1]], &missing, "Set TMPDIR"),
    ] {
        let mut tool = binary.clone();
        tool.launcher
            .extend(variables.iter().flat_map(|(name, value)| ["env".into(), format!("{name}={value}")]));
        let args: Vec<&str> =
            ["backup", "run"].into_iter().chain(flags.iter().map(|flag| flag.as_str())).collect();
        let result = tool.run(&args, PROGRESS_TIMEOUT)?;
        let output = result.output.join("\n");
        assert!(
            result.status.code() == Some(1) && output.contains(text),
            "{flags:?}: {}: {output}",
            result.status
        );
    }
    Ok(())
}

/// The storage redirects every request, so the advice about the region shows that its certificate was accepted.
#[test]
fn untrusted_storage_or_wrong_region_ends_the_first_start() -> Result<()> {
    let (binary, scratch) = (subject::kontiki()?, Scratch::new("backup-s3-tls")?);
    let (authority, bundle) = (CertificateAuthority::new("storage"), scratch.path().join("ca.crt"));
    std::fs::write(&bundle, CertificateAuthority::new("other").pem() + &authority.pem())?;
    let bundle = bundle.display().to_string();
    let serve = |name| redirect_requests(&authority.issue(name, &[name]).write(scratch.path(), name)?);
    let (storage, misnamed) = (serve("127.0.0.1")?, serve("other.test")?);
    let member = Server::start(&binary, &[])?;
    let endpoints = format!("--endpoints={}", member.client());
    for (address, bundle, text) in [
        (storage, "", "the CA certificate of the storage in AWS_CA_BUNDLE"),
        (storage, &bundle, "Set AWS_REGION to eu-west-1"),
        (misnamed, &bundle, "Check the certificate of the storage"),
    ] {
        let url = format!("https://{address}");
        let variables = [
            ("AWS_ENDPOINT_URL_S3", url.as_str()),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            ("AWS_CA_BUNDLE", bundle),
        ];
        let args = ["backup", "run", "--to=s3://bucket", &endpoints];
        let result = binary.run_with_env(&args, &variables, PROGRESS_TIMEOUT)?;
        let output = result.output.join("\n");
        assert!(result.status.code() == Some(1) && output.contains(text), "{}: {output}", result.status);
    }
    Ok(())
}

/// Starts an HTTPS server that responds like S3 to a request for a bucket in another region.
fn redirect_requests(files: &CertFiles) -> Result<SocketAddr> {
    let certificates = vec![CertificateDer::from_pem_file(&files.certificate)?];
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(certificates, PrivateKeyDer::from_pem_file(&files.key)?)?;
    let (config, listener) = (Arc::new(config), TcpListener::bind("127.0.0.1:0")?);
    let address = listener.local_addr()?;
    let respond = move |socket| -> io::Result<()> {
        let connection = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
        let mut stream = BufReader::new(StreamOwned::new(connection, socket));
        while stream.read_line(&mut String::new())? > "\r\n".len() {}
        let response = "HTTP/1.1 301 Moved\r\nx-amz-bucket-region: eu-west-1\r\nContent-Length: 0\r\n\r\n";
        stream.get_mut().write_all(response.as_bytes())?;
        stream.get_mut().flush()
    };
    std::thread::spawn(move || listener.incoming().flatten().for_each(|socket| drop(respond(socket))));
    Ok(address)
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
