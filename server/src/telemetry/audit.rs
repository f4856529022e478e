//! Formats the lines of the audit log. `service::audit` decides what they say, and an `AuditOutput` queues and
//! writes them.

use service::audit::{AuditLog, AuditRecord, AuditedPrefixes, ClientText, KeyUse};

use super::logging::{AuditOutput, Level, Output, Value, printable, render_audit_line};

/// Maximum length of a line, including its newline. Container runtimes split longer lines.
const LINE_BYTES_MAX: usize = 16 << 10;

/// Maximum length of one text of a client after it has been escaped. A line has at most six such texts besides its
/// prefixes and its further keys.
const ESCAPED_BYTES_MAX: usize = 2 << 10;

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
    pub output: AuditOutput,
    pub prefixes: AuditedPrefixes,
}

impl AuditLog for JsonAuditLog {
    fn prefixes(&self) -> &AuditedPrefixes {
        &self.prefixes
    }

    fn write(&self, record: &AuditRecord) {
        self.output.push(record, bounded_line(record));
    }
}

/// Formats `record`, and omits as many of its keys as [`LINE_BYTES_MAX`] requires.
fn bounded_line(record: &AuditRecord) -> Vec<u8> {
    /// The room for `omitted-keys`, which the complete line may lack.
    const COUNT_BYTES_MAX: usize = 40;
    let complete = line(record);
    if complete.len() <= LINE_BYTES_MAX {
        return complete;
    }
    let bytes_of = |used: &KeyUse| {
        let mut json = String::from(",");
        used.write_json(&mut json);
        json.len()
    };
    let other_bytes = complete.len() - record.keys.iter().map(bytes_of).sum::<usize>();
    let mut record = record.clone();
    record.limit_keys(LINE_BYTES_MAX.saturating_sub(other_bytes + COUNT_BYTES_MAX), bytes_of);
    line(&record)
}

fn line(record: &AuditRecord) -> Vec<u8> {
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
    render_audit_line(Level::Info, record.category.name(), &fields.into_iter().flatten().collect::<Vec<_>>())
}

fn field<'a>(name: &'a str, value: Option<&'a impl Value>) -> Option<(&'a str, &'a dyn Value)> {
    Some((name, value?))
}

impl Value for ClientText {
    /// Backslashes are doubled, so that no key can imitate the escapes of another. Unlike other strings, the text
    /// is not searched for the credentials of URLs, because a client could hide a part of a key in that way.
    fn write_json(&self, out: &mut String) {
        let mut len = self.bytes.len();
        loop {
            let parts: Vec<String> = self.bytes[..len].split(|byte| *byte == b'\\').map(printable).collect();
            let text =
                parts.join(r"\\") + if self.is_truncated || len < self.bytes.len() { r"\..." } else { "" };
            let json = serde_json::Value::String(text).to_string();
            if json.len() <= ESCAPED_BYTES_MAX {
                return out.push_str(&json);
            }
            len = len * ESCAPED_BYTES_MAX / json.len();
        }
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
    use service::audit::{Category, TEXT_BYTES_MAX};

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

    #[test]
    fn line_is_bounded_whatever_its_texts_contain_and_keeps_the_write() {
        for (byte, len) in
            [b'a', b'"', b'\\', 0x1f, 0xff].into_iter().flat_map(|byte| [(byte, 5), (byte, 5000)])
        {
            let text = ClientText::new(vec![byte; len]);
            let key = |op, category| KeyUse {
                op,
                key: text.clone(),
                range_end: Some(text.clone()),
                lease: None,
                category,
            };
            let mut keys = vec![key("get", Category::Read); 500];
            keys.push(key("delete", Category::Write));
            let some = Some(text.clone());
            let record = AuditRecord {
                user: some.clone(),
                certificate: some.clone(),
                error: some.clone(),
                role: some,
                keys,
                ..Default::default()
            };
            let line = bounded_line(&record);
            assert!(line.len() <= LINE_BYTES_MAX, "{len} times {byte} take {} bytes", line.len());
            let line: serde_json::Value = serde_json::from_slice(&line).unwrap();
            let keys = line["keys"].as_array().unwrap();
            assert_eq!(keys.last().unwrap()["op"], "delete");
            assert_eq!(line["omitted-keys"], 501 - keys.len());
        }
    }
}
