//! Checks one usable set of certificates, and each way in which a file can differ from it.

use std::path::Path;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;
use crate::config::flags::Invocation;
use crate::config::{self, HostInfo, Loaded};
use crate::telemetry::logging::Options;

/// The time of the checks, which is in 2033.
const NOW: Duration = Duration::from_secs(2_000_000_000);
const REVOKED_SERIAL: u64 = 7;

const FLAGS: &str = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://host:1 \
    --listen-peer-urls=https://127.0.0.1:2 --initial-advertise-peer-urls=https://host:2 \
    --name=a --initial-cluster=a=https://host:2,b=https://b:2 \
    --cert-file=@good --key-file=key --trusted-ca-file=@ca \
    --peer-cert-file=@good --peer-key-file=key --peer-trusted-ca-file=@ca";

type Change = fn(&mut CertificateParams);
type Ca = Issuer<'static, KeyPair>;

const KEEP: Change = |_| ();
const EXPIRE: Change = |params| params.not_after = date_time_ymd(2030, 1, 1);
const POSTDATE: Change = |params| params.not_before = date_time_ymd(2040, 1, 1);

/// Returns a certificate in PEM, and its holder as an issuer. A name that ends in `ca` is that of a CA.
fn issue(name: &str, issuer: Option<&Ca>, change: Change) -> (String, Ca) {
    let (mut params, key) = (CertificateParams::new(["host".into()]).unwrap(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    if name.ends_with("ca") {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    change(&mut params);
    let certificate =
        issuer.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    (certificate.unwrap().pem(), Issuer::new(params, key))
}

fn write_files(dir: &Path) {
    let (ca_pem, ca) = issue("ca", None, KEEP);
    let (old_ca_pem, old_ca) = issue("old-ca", None, EXPIRE);
    let (other_ca_pem, other_ca) = issue("other-ca", None, KEEP);
    let leaf = |issuer: &Ca, change: Change| issue("member", Some(issuer), change).0;
    let chain = |root: &Ca, change: Change| {
        let (pem, intermediate) = issue("intermediate-ca", Some(root), change);
        leaf(&intermediate, KEEP) + &pem
    };
    let expired_list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: REVOKED_SERIAL.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let files = [
        ("good", leaf(&ca, KEEP)),
        ("expired", leaf(&ca, EXPIRE)),
        ("future", leaf(&ca, POSTDATE)),
        ("server-only", leaf(&ca, |params| params.extended_key_usages = vec![ServerAuth])),
        ("client-only", leaf(&ca, |params| params.extended_key_usages = vec![ClientAuth])),
        ("revoked", leaf(&ca, |params| params.serial_number = Some(REVOKED_SERIAL.into()))),
        ("foreign", leaf(&other_ca, KEEP)),
        ("of-old-ca", leaf(&old_ca, KEEP)),
        ("chain", chain(&ca, KEEP)),
        ("chain-and-unused", chain(&other_ca, KEEP) + &old_ca_pem),
        ("expired-chain", chain(&ca, EXPIRE)),
        ("foreign-future-chain", chain(&other_ca, POSTDATE)),
        ("both-cas", format!("{old_ca_pem}{ca_pem}")),
        ("ca", ca_pem),
        ("old-ca", old_ca_pem),
        ("other-ca", other_ca_pem),
        ("future-ca", issue("future-ca", None, POSTDATE).0),
        ("crl", expired_list.signed_by(&ca).unwrap().pem().unwrap()),
        ("empty", String::new()),
    ];
    files.iter().for_each(|(name, contents)| fs::write(dir.join(name), contents).unwrap());
}

/// Returns the problems with `flags`, which override [`FLAGS`]. `@` stands for the directory `dir`.
fn problems(dir: &Path, flags: &str) -> String {
    let line = format!("{FLAGS} {flags}").replace('@', &format!("{}/", dir.display()));
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let invocation =
        Invocation { program: "kontiki", args: &args, env: &[], read_file: &|path| fs::read(path) };
    let Loaded::Serve(config) = config::load(&invocation, &HostInfo::default()) else { panic!("{flags}") };
    let log = Logger::open(&Options::for_terminal()).unwrap();
    let problems = check(&config, true, UnixTime::since_unix_epoch(NOW), &log);
    problems.iter().map(|problem| format!("{problem}\n")).collect()
}

#[test]
fn files_with_which_connections_work_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    write_files(dir.path());
    for flags in [
        "",
        "--cert-file=@chain --peer-cert-file=@chain",
        "--cert-file=@foreign",
        "--cert-file=@chain-and-unused",
        "--cert-file=@server-only --advertise-client-urls=https://proxy:1",
        "--peer-cert-file=@server-only --peer-client-cert-file=@client-only --peer-client-key-file=key",
        "--peer-cert-file=@server-only --peer-trusted-ca-file= --initial-cluster=a=https://host:2",
        "--trusted-ca-file=@both-cas --peer-trusted-ca-file=@both-cas",
        "--client-crl-file=@crl --peer-crl-file=@crl",
        "--peer-cert-allowed-cn=other,member",
        "--peer-cert-allowed-cn=other",
        "--peer-cert-allowed-hostname=other",
        "--initial-cluster=a=https://host:2 --peer-cert-file=@server-only",
        "--initial-cluster=a=https://other:2 --initial-advertise-peer-urls=https://other:2",
        "--peer-cert-file=@foreign --listen-peer-urls=http://127.0.0.1:2",
    ] {
        assert_eq!(problems(dir.path(), flags), "", "{flags}");
    }
}

#[test]
fn each_file_with_which_connections_fail_is_named() {
    let dir = tempfile::tempdir().unwrap();
    write_files(dir.path());
    let expect = |flags: &str, text: &str| {
        let found = problems(dir.path(), flags);
        assert!(found.contains(text), "{flags}: expected {text:?} in {found:?}");
    };
    let discovery = "--initial-cluster= --discovery-token=t --discovery-endpoints=https://host:3";
    for flag in [
        "--cert-file",
        "--peer-cert-file",
        "--client-key-file=key --client-cert-file",
        "--peer-client-key-file=key --peer-client-cert-file",
        &format!("{discovery} --discovery-key=key --discovery-cert"),
    ] {
        expect(&format!("{flag}=@expired"), "/expired: CN=member: certificate has expired");
        expect(&format!("{flag}=@future"), "is before 2040-01-01");
        expect(&format!("{flag}=@expired-chain"), "CN=intermediate-ca: certificate has expired");
        expect(&format!("{flag}=@foreign-future-chain"), "CN=intermediate-ca: certificate has expired");
    }
    for flag in ["--trusted-ca-file", "--peer-trusted-ca-file", &format!("{discovery} --discovery-cacert")] {
        for file in ["old-ca", "future-ca", "empty"] {
            expect(&format!("{flag}=@{file}"), "until the file has a valid CA");
        }
    }
    for (flags, text) in [
        ("--cert-file=@of-old-ca --trusted-ca-file=@both-cas", "its CA in the trusted CA file"),
        ("--peer-cert-file=@of-old-ca --peer-trusted-ca-file=@both-cas", "its CA in the trusted CA file"),
        ("--cert-file=@client-only", "serverAuth"),
        ("--peer-cert-file=@client-only", "serverAuth"),
        ("--peer-cert-file=@server-only", "clientAuth"),
        ("--peer-trusted-ca-file=@other-ca", "unknown authority"),
        ("--peer-trusted-ca-file= --initial-cluster=a=https://host:2,b=https://b:2", "unknown authority"),
        ("--peer-cert-file=@revoked --peer-crl-file=@crl", "serial 07 revoked"),
        ("--client-crl-file=@empty", "until the revocation list is valid"),
        ("--peer-crl-file=@absent", "/absent: "),
        ("--initial-cluster=a=https://host:2 --peer-cert-file=@expired", "has expired"),
        ("--initial-advertise-peer-urls=https://other:2", "each advertised peer URL"),
    ] {
        expect(flags, text);
    }
}
