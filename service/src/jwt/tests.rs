//! Tests of the signing methods, key formats and options. `tests/fixtures/jwt/keys.sh` generates the keys.

use super::*;

/// Each signing method, with the name of a key for it.
const METHODS: [(&str, &str); 13] = [
    ("HS256", "secret"),
    ("HS384", "secret"),
    ("HS512", "secret"),
    ("RS256", "rsa"),
    ("RS384", "rsa"),
    ("RS512", "rsa"),
    ("PS256", "rsa"),
    ("PS384", "rsa"),
    ("PS512", "rsa"),
    ("ES256", "p256"),
    ("ES384", "p384"),
    ("ES512", "p521"),
    ("EdDSA", "ed25519"),
];

const PASSWORD: PasswordId = PasswordId([1; 16]);

fn section(name: &str) -> Option<&'static str> {
    let mut sections = include_str!("../../tests/fixtures/jwt/keys.pem").split("# ");
    sections.find_map(|section| section.strip_prefix(&format!("{name}\n")))
}

/// Opens `options`, in which a file is `secret`, `empty` or the name of a section of the fixture.
fn open(options: &str) -> Result<Jwt, JwtConfigError> {
    Jwt::open(options, |name| match name {
        "secret" => Ok(b"secret".to_vec()),
        "empty" => Ok(Vec::new()),
        _ => section(name).map(Vec::from).ok_or(io::ErrorKind::NotFound.into()),
    })
}

fn verifier(options: &str) -> JwtVerifier {
    JwtVerifier::new(Arc::new(open(options).unwrap_or_else(|error| panic!("{options}: {error}"))))
}

fn accepts(verifier: &mut JwtVerifier, token: &str, unix_seconds: u64) -> bool {
    let claims = verifier.verify(token, unix_seconds);
    claims.inspect(|claims| assert_eq!((claims.username.as_str(), claims.revision), ("ann", 7))).is_some()
}

/// Returns the names of those forms of `key` that the fixture has.
fn forms(key: &str, suffixes: &[&str]) -> Vec<String> {
    let names = suffixes.iter().map(|suffix| format!("{key}{suffix}"));
    names.filter(|name| name == "secret" || section(name).is_some()).collect()
}

#[test]
fn private_key_alone_signs_and_verifies_in_every_method_and_format() {
    for (method, key) in METHODS.into_iter().chain([("RS256", "rsa4096"), ("RS256", "rsa2560")]) {
        for private in forms(key, &["", ".traditional", ".without-public"]) {
            let mut verifier = verifier(&format!("sign-method={method},priv-key={private},ttl=60s"));
            let token = verifier.jwt.sign("ann", PASSWORD, 7, 1000).unwrap();
            assert!(accepts(&mut verifier, &token, 1059), "{method} {private}");
            assert!(!accepts(&mut verifier, &token, 1060), "{method} {private}");
        }
    }
}

#[test]
fn public_key_in_every_format_verifies_but_does_not_sign() {
    for (method, key) in METHODS {
        for public in forms(key, &[".public", ".certificate", ".pkcs1-public"]) {
            let both = open(&format!("sign-method={method},priv-key={key},pub-key={public}")).unwrap();
            let mut verifier = verifier(&format!("sign-method={method},pub-key={public}"));
            assert!(
                accepts(&mut verifier, &both.sign("ann", PASSWORD, 7, 1000).unwrap(), 1000),
                "{method} {public}"
            );
            assert_eq!(verifier.jwt.sign("ann", PASSWORD, 7, 1000), Err(SignError::VerifyOnly));
        }
    }
}

#[test]
fn token_of_another_issuer_is_accepted_only_with_its_method_and_within_its_lifetime() {
    let token = |method: &str| section(&format!("{method}.token")).unwrap().trim();
    for (method, key) in METHODS {
        let mut verifier = verifier(&format!("sign-method={method},priv-key={key}"));
        for (other, _) in METHODS {
            assert_eq!(accepts(&mut verifier, token(other), 1000), other == method, "{method} {other}");
        }
        let outcomes = [999, 1059, 1060].map(|time| accepts(&mut verifier, token(method), time));
        assert_eq!(outcomes, [false, true, false], "{method}");
    }
}

#[test]
fn signature_covers_the_whole_token() {
    for (method, key) in METHODS {
        let mut verifier = verifier(&format!("sign-method={method},priv-key={key}"));
        let [token, other] = ["ann", "bob"].map(|user| verifier.jwt.sign(user, PASSWORD, 7, 1000).unwrap());
        let (message, signature) = (other.rsplit_once('.').unwrap().0, token.rsplit_once('.').unwrap().1);
        for changed in [format!("{message}.{signature}"), format!("{message}."), format!("{token}AA")] {
            assert_eq!(verifier.verify(&changed, 1000), None, "{method}");
        }
    }
}

#[test]
fn label_headers_and_surrounding_text_of_a_pem_block_do_not_matter() {
    let key = section("p256.traditional").unwrap();
    for file in [
        key.replace("EC PRIVATE KEY", "PRIVATE KEY"),
        key.replace('\n', "\r\n"),
        key.replacen("-----\n", "-----\nComment: text\n\n", 1),
        format!("A comment\n{}{key}More text", section("p256.certificate").unwrap()),
    ] {
        let jwt = Jwt::open("sign-method=ES256,priv-key=file", |_| Ok(file.clone().into_bytes()));
        assert!(jwt.unwrap().sign("ann", PASSWORD, 7, 1000).is_ok(), "{file}");
    }
}

#[test]
fn empty_and_unknown_options_are_ignored() {
    for options in ["pub-key=", "pub-key=empty", "ttl="] {
        let jwt = open(&format!("sign-method=RS256,priv-key=rsa,{options}")).unwrap();
        assert_eq!((jwt.ttl_seconds, jwt.unknown_options().len()), (300, 0), "{options}");
    }
    let jwt = open("sign-method=HS256,priv-key=secret,pub-key=secret,b=1,a=").unwrap();
    assert_eq!(jwt.unknown_options(), ["a", "b"]);
}

#[test]
fn ttl_is_any_go_duration() {
    for (ttl, seconds) in [("10m", 600), ("1h30m", 5400), ("1.5s", 1), ("0", 0), ("-1s", 0)] {
        assert_eq!(
            open(&format!("sign-method=HS256,priv-key=secret,ttl={ttl}")).unwrap().ttl_seconds,
            seconds
        );
    }
}

/// etcd also starts with such a key, and fails each login.
#[test]
fn key_on_the_wrong_curve_is_loaded_but_does_not_sign() {
    for (method, key) in [("ES256", "p384"), ("ES384", "p256.without-public"), ("ES512", "p256")] {
        let jwt = open(&format!("sign-method={method},priv-key={key}")).unwrap();
        assert_eq!(jwt.sign("ann", PASSWORD, 7, 1000), Err(SignError::WrongCurve));
    }
}

#[test]
fn disabled_tokens_are_neither_issued_nor_accepted() {
    let mut verifier = JwtVerifier::new(Arc::new(Jwt::disabled()));
    assert_eq!(verifier.jwt.sign("ann", PASSWORD, 7, 1000), Err(SignError::Disabled));
    assert_eq!(verifier.verify(section("HS256.token").unwrap().trim(), 1000), None);
}

#[test]
fn invalid_options_are_named_in_the_error() {
    for (options, expected) in [
        ("", "sign-method is missing"),
        ("pub-key=rsa.public", "sign-method is missing"),
        ("sign-method=none", "sign-method=none is not supported"),
        ("sign-method=HS256", "priv-key is missing"),
        ("sign-method=HS256,priv-key=empty", "priv-key is missing"),
        ("sign-method=ES256", "priv-key and pub-key are both missing"),
        ("sign-method=RS256,priv-key=p256", "cannot parse priv-key: "),
        ("sign-method=ES256,priv-key=rsa", "cannot parse priv-key: "),
        ("sign-method=EdDSA,priv-key=secret", "cannot parse priv-key: "),
        ("sign-method=RS256,priv-key=rsa1024", "cannot parse priv-key: it must hold an RSA key with 2048"),
        (
            "sign-method=RS256,pub-key=rsa1024.public",
            "cannot parse pub-key: it must hold an RSA key with 2048",
        ),
        ("sign-method=RS256,pub-key=rsa.traditional", "cannot parse pub-key: "),
        ("sign-method=ES256,pub-key=ed25519.public", "cannot parse pub-key: "),
        ("sign-method=ES256,pub-key=nowhere", "cannot read the file that pub-key names: "),
        ("sign-method=HS256,priv-key=hunter2", "cannot read the file that priv-key names: "),
        ("sign-method=RS256,priv-key=rsa,pub-key=rsa4096.public", "pub-key does not match priv-key"),
        ("sign-method=HS256,priv-key=secret,ttl=x", "invalid ttl: time: invalid duration"),
        ("sign-method", "option \"sign-method\" has no value"),
        ("sign-method=HS256,sign-method=HS256", "option \"sign-method\" is specified more than once"),
    ] {
        let error = open(options).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{options}: {error}");
    }
}

#[test]
fn signature_is_verified_and_charged_once_whether_or_not_it_is_valid() {
    let mut verifier = verifier("sign-method=ES256,priv-key=p256");
    let valid = verifier.jwt.sign("ann", PASSWORD, 7, 1000).unwrap();
    let invalid = format!("x{valid}");
    for (token, is_valid) in [(&valid, true), (&invalid, false)] {
        for is_first in [true, false] {
            assert_eq!(accepts(&mut verifier, token, 1000), is_valid);
            assert_eq!(verifier.take_work() >= PUBLIC_KEY_UNITS, is_first);
        }
    }
    // Invalid tokens displace only each other.
    (0..=CACHED_TOKENS_MAX).for_each(|number| _ = verifier.verify(&number.to_string(), 1000));
    assert!(verifier.cache.contains_key(&valid) && verifier.invalid.len() <= CACHED_TOKENS_MAX);
}

#[test]
fn password_is_compared_once_for_each_auth_revision() {
    let mut verifier = verifier("sign-method=HS256,priv-key=secret");
    let token = verifier.jwt.sign("ann", PASSWORD, 7, 1000).unwrap();
    let claims = verifier.verify(&token, 1000).unwrap();
    for revision in [7, 8] {
        assert!(claims.matches_password(revision, || Some(PASSWORD)));
        assert!(claims.matches_password(revision, || panic!("the password is compared again")));
    }
    for current in [Some(PasswordId([2; 16])), None, None] {
        assert!(!claims.matches_password(9, || current));
    }
}

#[test]
fn member_with_another_salt_accepts_a_token_until_the_auth_revision_changes() {
    let mut verifier = verifier("sign-method=HS256,priv-key=secret");
    let token = verifier.jwt.sign("ann", PASSWORD, 7, 1000).unwrap();
    let claims = verifier.verify(&token, 1000).unwrap();
    let matches = |revision| claims.matches_password(revision, || Some(PasswordId([2; 16])));
    assert_eq!([6, 7, 8].map(matches), [false, true, false]);
}

#[test]
fn token_of_another_issuer_does_not_depend_on_the_password() {
    let mut verifier = verifier("sign-method=HS256,priv-key=secret");
    let claims = verifier.verify(section("HS256.token").unwrap().trim(), 1000).unwrap();
    assert!(claims.matches_password(9, || Some(PASSWORD)) && claims.matches_password(10, || None));
}
