//! Cases for the HTTP/1.1 endpoints on the client port, other than the JSON gateway (rows `http/1`,
//! `http/2`).

use super::super::http1::HttpResponse;
use super::Case;

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["http/2/version", "http/1/port-sharing", "http/2/cors"],
        run: |p| {
            let response = p.http_with("GET", "/version", &[], canonical_json);
            let as_expected = response.is_ok_and(|response| response.status.ends_with("200 OK"));
            p.expect(as_expected, "/version returns 200");
            let _ = p.http_with("GET", "/version?x=1", &[], canonical_json);
            for method in ["POST", "PUT", "DELETE", "HEAD"] {
                let _ = p.http_with(method, "/version", &[], |response| {
                    if method == "HEAD" {
                        canonical_json(response);
                    }
                });
            }
        },
    },
    Case {
        rows: &["http/2/health"],
        run: |p| {
            for path in
                ["/health", "/health?serializable=true", "/health?exclude=NOSPACE", "/health?exclude=x"]
            {
                let _ = p.http("GET", path);
            }
            for method in ["POST", "PUT", "DELETE", "HEAD"] {
                let _ = p.http(method, "/health");
            }
        },
    },
    Case {
        rows: &["http/2/livez", "http/2/readyz", "http/2/single-check"],
        run: |p| {
            for path in [
                "/livez",
                "/livez?verbose",
                "/livez?exclude=serializable_read",
                "/livez?verbose&exclude=serializable_read",
                "/livez/serializable_read",
                "/livez/serializable_read?verbose",
                "/livez/nope",
                "/livez/",
                "/livez?exclude=unknown",
                "/readyz",
                "/readyz?verbose",
                "/readyz?exclude=data_corruption&verbose",
                "/readyz/data_corruption",
                "/readyz/serializable_read",
                "/readyz/linearizable_read",
                "/readyz/non_learner",
                "/readyz/nope",
                "/readyz/",
            ] {
                let _ = p.http_with("GET", path, &[], sort_lines);
            }
            for method in ["POST", "HEAD"] {
                let _ = p.http(method, "/livez");
                let _ = p.http(method, "/readyz");
            }
        },
    },
    Case {
        rows: &["http/2/metrics"],
        run: |p| {
            for method in ["GET", "HEAD", "POST"] {
                let _ = p.http_with(method, "/metrics", &[], normalize_metrics);
            }
        },
    },
    Case {
        rows: &["http/2/not-found"],
        run: |p| {
            for path in [
                "/",
                "/v2/keys",
                "/v2/keys/a",
                "/v3alpha/kv/range",
                "/nope",
                "/healthz",
                "/Health",
                "/health/",
            ] {
                let _ = p.http("GET", path);
                let _ = p.http("POST", path);
            }
            let _ = p.http("GET", "/debug/pprof/");
            let _ = p.http("HEAD", "/nope");
        },
    },
    Case {
        rows: &["http/2/options"],
        run: |p| {
            for path in ["/", "/version", "/health", "/nope"] {
                let _ = p.http("OPTIONS", path);
            }
            let _ = p.http_with("OPTIONS", "/metrics", &[], normalize_metrics);
        },
    },
    Case {
        rows: &["http/2/cors"],
        run: |p| {
            for origin in ["http://example.org", "null"] {
                let _ = p.http_with("GET", "/health", &[("Origin", origin)], |_| {});
                let _ = p.http_with("OPTIONS", "/health", &[("Origin", origin)], |_| {});
            }
            let _ = p.http_with("GET", "/health", &[("Host", "some.where")], |_| {});
        },
    },
];

/// Cases for servers whose `--host-whitelist` names two hosts.
pub(super) const HOSTS: &[Case] = &[Case {
    rows: &["http/2/host-whitelist"],
    run: |p| {
        for host in
            ["one.host", "one.host:2379", "ONE.HOST", "two.host", "three.host", "127.0.0.1", "localhost"]
        {
            for path in ["/health", "/version", "/nope"] {
                let _ = p.http_with("GET", path, &[("Host", host)], |response| {
                    if path == "/version" {
                        canonical_json(response);
                    }
                });
            }
        }
        let rejected = p.http_with("GET", "/health", &[("Host", "three.host")], |_| {});
        let as_expected = rejected.is_ok_and(|response| response.status.starts_with("HTTP/1.1 421"));
        p.expect(as_expected, "a host outside the whitelist is rejected with status 421");
    },
}];

/// Reformats a JSON body, because etcd's whitespace deliberately varies between builds. Also removes the field
/// in which `/version` reports Kontiki's own version.
pub(super) fn canonical_json(response: &mut HttpResponse) {
    if let Ok(mut value) = serde_json::from_str::<serde_json::Value>(&response.body) {
        value.as_object_mut().and_then(|fields| fields.remove("kontiki"));
        response.body = value.to_string();
    }
}

/// Sorts the lines of the body, because etcd lists its health checks in random order.
pub(super) fn sort_lines(response: &mut HttpResponse) {
    let mut lines = response.body.split_inclusive('\n').collect::<Vec<_>>();
    lines.sort_unstable();
    response.body = lines.concat();
}

/// Removes the metrics, and the CORS headers, which Kontiki sends at this path only to the origins that `--cors` names.
pub(super) fn normalize_metrics(response: &mut HttpResponse) {
    response.body.clear();
    response.headers.retain(|(name, _)| !name.starts_with("access-control-"));
}
