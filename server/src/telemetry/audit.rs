//! Formats the lines of the audit log. `service::audit` decides what they say, and a [`Logger`] of their own
//! queues and writes them.

use service::audit::{AuditLog, AuditRecord, AuditedPrefixes, ClientText, KeyUse};

use super::logging::{Logger, Output, Value, printable};

/// The settings of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditOptions {
    /// The destination of the lines.
    pub output: Output,
    /// The prefixes under which reads and writes are logged.
    pub prefixes: AuditedPrefixes,
}

/// Writes each record as one JSON line.
#[derive(Debug)]
pub(crate) struct JsonAuditLog {
    pub log: Logger,
    pub prefixes: AuditedPrefixes,
}

impl AuditLog for JsonAuditLog {
    fn prefixes(&self) -> &AuditedPrefixes {
        &self.prefixes
    }

    fn write(&self, record: &AuditRecord) {
        let (outcome, protocol) = (record.outcome.name(), if record.is_http { "http" } else { "grpc" });
        let remote = record.remote.map_or_else(|| "unix".to_owned(), |remote| remote.to_string());
        let member = record.member.map(|id| format!("{id:x}"));
        let lease = record.lease.map(|id| format!("{:016x}", id.0));
        let revision = record.revision.map(|revision| revision.0);
        let fields = [
            field("method", Some(&record.method)),
            field("outcome", Some(&outcome)),
            field("user", record.user.as_ref()),
            field("certificate", record.certificate.as_ref()),
            field("remote", Some(&remote)),
            field("protocol", Some(&protocol)),
            field("error", record.error.as_ref()),
            field("target-user", record.target_user.as_ref()),
            field("role", record.role.as_ref()),
            field("member-id", member.as_ref()),
            field("peer-urls", record.peer_urls.as_ref()),
            field("lease", lease.as_ref()),
            field("revision", revision.as_ref()),
            field("txn-succeeded", record.txn_succeeded.as_ref()),
            field("prefixes", (!record.prefixes.is_empty()).then_some(&record.prefixes)),
            field("omitted-keys", (record.omitted_keys > 0).then_some(&record.omitted_keys)),
            field("keys", (!record.keys.is_empty()).then_some(&record.keys)),
        ];
        self.log.info(record.category.name(), &fields.into_iter().flatten().collect::<Vec<_>>());
    }
}

fn field<'a>(name: &'a str, value: Option<&'a impl Value>) -> Option<(&'a str, &'a dyn Value)> {
    Some((name, value?))
}

impl Value for ClientText {
    /// Backslashes are doubled, so that no key can imitate the escapes of another. Unlike other strings, the text
    /// is not searched for the credentials of URLs, because a client could hide a part of a key in that way.
    fn write_json(&self, out: &mut String) {
        let parts: Vec<String> = self.bytes.split(|byte| *byte == b'\\').map(printable).collect();
        let text = parts.join(r"\\") + if self.is_truncated { r"\..." } else { "" };
        out.push_str(&serde_json::Value::String(text).to_string());
    }
}

impl Value for KeyUse {
    fn write_json(&self, out: &mut String) {
        out.extend([r#"{"op":""#, self.op, r#"","key":"#]);
        self.key.write_json(out);
        if let Some(range_end) = &self.range_end {
            out.push_str(r#","range-end":"#);
            range_end.write_json(out);
        }
        if let Some(lease) = self.lease {
            out.push_str(r#","lease":"#);
            format_args!("{:016x}", lease.0).write_json(out);
        }
        out.push('}');
    }
}

#[cfg(test)]
mod tests {
    use service::audit::TEXT_BYTES_MAX;

    use super::*;

    #[test]
    fn text_of_a_client_is_escaped_without_ambiguity_and_is_bounded() {
        let logged = |bytes: &[u8]| {
            let mut json = String::new();
            ClientText::new(bytes).write_json(&mut json);
            serde_json::from_str::<String>(&json).unwrap()
        };
        assert_eq!(logged(b"\"}\n\x1b\xff"), r#""}\n\u{1b}\xff"#);
        assert_eq!(logged(br"\xff\..."), r"\\xff\\...");
        assert_eq!(logged(b"/a://name@b"), "/a://name@b");
        assert_eq!(logged(&[b'a'; TEXT_BYTES_MAX + 1]), "a".repeat(TEXT_BYTES_MAX) + r"\...");
    }
}
