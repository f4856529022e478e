//! Cases for the JSON gateway (rows `http/4`).

use serde_json::Value;

use super::super::http1::HttpResponse;
use super::Case;

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["http/4/gateway"],
        run: |p| {
            let calls = [
                ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
                ("kv/put", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#),
                ("kv/range", r#"{"key":"Zm9v"}"#),
                ("kv/range", r#"{"key":"AA==","rangeEnd":"AA==","limit":"1","sort_order":"DESCEND"}"#),
                ("kv/range", r#"{"key":"Zm9v","sort_order":2,"unknown":1}"#),
                ("kv/range", r#"{"key":"Zm9v","revision":99}"#),
                ("kv/range", ""),
                ("kv/range", r#"{"key":"!!"}"#),
                ("kv/range", "nonsense"),
                ("kv/range", r#"{"key":7}"#),
                (
                    "kv/txn",
                    r#"{"compare":[{"key":"Zm9v","target":"VERSION","version":"2"}],"success":[{"request_put":{"key":"YQ==","value":"Yg=="}},{"request_range":{"key":"Zm9v"}}]}"#,
                ),
                ("kv/deleterange", r#"{"key":"Zm9v","prev_kv":true}"#),
                ("kv/compaction", r#"{"revision":"2"}"#),
                ("kv/compaction", r#"{"revision":"2"}"#),
                ("lease/grant", r#"{"ID":"7","TTL":"100"}"#),
                ("lease/grant", r#"{"ID":7,"TTL":100}"#),
                ("kv/lease/timetolive", r#"{"ID":7,"keys":true}"#),
                ("lease/leases", "{}"),
                ("kv/lease/revoke", r#"{"ID":7}"#),
                ("lease/revoke", r#"{"ID":7}"#),
                ("maintenance/alarm", "{}"),
                ("maintenance/hashkv", "{}"),
                ("cluster/member/promote", r#"{"ID":"1"}"#),
                ("auth/status", "{}"),
                ("auth/role/get", r#"{"role":"none"}"#),
                ("nothing", "{}"),
                ("kv", "{}"),
            ];
            for (path, body) in calls {
                let ignore_ttl = path.ends_with("timetolive") && !p.checks_timing();
                let _ = p.post(&format!("/v3/{path}"), &[], body, |response| {
                    normalize_json(response);
                    if ignore_ttl {
                        mask_remaining_ttl(response);
                    }
                });
            }
            let _ = p.post("/v3beta/kv/range", &[], r#"{"key":"YQ=="}"#, normalize_json);
            let _ = p.post("/v3alpha/kv/range", &[], "{}", normalize_json);
            for method in ["GET", "PUT", "OPTIONS"] {
                let _ = p.http_with(method, "/v3/kv/range", &[], normalize_json);
            }
        },
    },
    Case {
        rows: &["http/4/lines"],
        run: |p| {
            let _ = p.post("/v3/lease/grant", &[], r#"{"ID":"8","TTL":"100"}"#, normalize_json);
            let _ = p.post("/v3/lease/keepalive", &[], r#"{"ID":"8"}"#, normalize_json);
            let _ = p.post("/v3/lease/keepalive", &[], r#"{"ID":"9"}"#, normalize_json);
            let _ = p.post("/v3/lease/revoke", &[], r#"{"ID":"8"}"#, normalize_json);
        },
    },
];

/// Cases that enable authentication through the gateway.
pub(super) const AUTH: &[Case] = &[Case {
    rows: &["http/4/auth"],
    run: |p| {
        let _ = p.post("/v3/kv/put", &[], r#"{"key":"YQ==","value":"Yg=="}"#, normalize_json);
        let root = r#"{"name":"root","password":"pw"}"#;
        let _ = p.post("/v3/auth/user/add", &[], root, normalize_json);
        let _ = p.post("/v3/auth/role/add", &[], r#"{"name":"root"}"#, normalize_json);
        let _ = p.post("/v3/auth/user/grant", &[], r#"{"user":"root","role":"root"}"#, normalize_json);
        let _ = p.post("/v3/auth/enable", &[], "{}", normalize_json);
        let range = r#"{"key":"YQ=="}"#;
        let _ = p.post("/v3/kv/range", &[], range, normalize_json);
        for header in ["Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization"] {
            let _ = p.post("/v3/kv/range", &[(header, "wrong")], range, normalize_json);
        }
        let _ = p.post("/v3/auth/authenticate", &[], root, |response| {
            normalize_json(response);
            let token = response.body.find("\"token\"").unwrap_or_default();
            response.body.truncate(token);
        });
    },
}];

/// Removes the parts of a JSON response that may differ: whitespace, the cluster ID, member ID and term, and
/// the wording of parse errors.
pub(super) fn normalize_json(response: &mut HttpResponse) {
    let lines = response.body.lines().map(|line| {
        let Ok(mut value) = serde_json::from_str::<Value>(line) else { return line.to_owned() };
        mask(&mut value);
        value.to_string()
    });
    response.body = lines.collect::<Vec<_>>().join("\n");
}

/// Replaces a positive remaining TTL, whose value depends on how quickly the calls were made.
fn mask_remaining_ttl(response: &mut HttpResponse) {
    if let Ok(mut value) = serde_json::from_str::<Value>(&response.body)
        && value["TTL"].as_str().is_some_and(|ttl| ttl.parse::<i64>().is_ok_and(|ttl| ttl > 0))
    {
        value["TTL"] = Value::String("N".into());
        response.body = value.to_string();
    }
}

pub(super) fn mask(value: &mut Value) {
    let Value::Object(fields) = value else { return };
    for name in ["cluster_id", "member_id", "raft_term"] {
        if let Some(field) = fields.get_mut(name) {
            *field = Value::String("N".into());
        }
    }
    if let Some(Value::String(text)) = fields.get_mut("message")
        && !text.starts_with("etcdserver")
        && !text.starts_with("invalid grpc-timeout")
        && !["Not Found", "Method Not Allowed"].contains(&text.as_str())
    {
        *text = "parse error".into();
    }
    fields.values_mut().for_each(mask);
}
