//! Reads and validates the flags of the audit log.

use std::path::{Path, absolute};

use service::audit::AuditedPrefixes;

use super::error::ConfigError;
use super::flags::FlagValues;
use super::log_rotation;
use crate::telemetry::audit::AuditOptions;
use crate::telemetry::logging::{self, Output};

const READS: &str = "kontiki-audit-read-prefixes";
const WRITES: &str = "kontiki-audit-write-prefixes";
const ROTATION: &str = "kontiki-audit-log-rotation-config-json";

/// The number of older files that are kept unless the flag limits their number or their age. The clients' shares of
/// the log depend on it.
const BACKUPS_DEFAULT: u64 = 10;

/// Returns the settings of the audit log, or `None` if it is off. `log` describes the server's own log.
pub(super) fn options(
    values: &FlagValues,
    log: &logging::Options,
) -> Result<Option<AuditOptions>, ConfigError> {
    let prefixes = AuditedPrefixes { reads: prefixes(values, READS)?, writes: prefixes(values, WRITES)? };
    let rotation = log_rotation::parse(values.text(ROTATION), Some(BACKUPS_DEFAULT))
        .map_err(|error| ConfigError::AuditRotation(error.into()))?;
    let output = match values.text("kontiki-audit-log") {
        "" if prefixes == AuditedPrefixes::default() => return Ok(None),
        "" => {
            return Err(ConfigError::AuditLogMissing(if prefixes.reads.is_empty() { WRITES } else { READS }));
        }
        "stdout" | "/dev/stdout" => Output::Stdout,
        "stderr" | "/dev/stderr" => Output::Stderr,
        path if log.outputs.iter().any(|output| writes_to(output, path.as_ref())) => {
            return Err(ConfigError::AuditLogShared(path.to_owned()));
        }
        path => Output::RotatedFile(path.into(), rotation),
    };
    Ok(Some(AuditOptions { output, prefixes }))
}

fn writes_to(output: &Output, path: &Path) -> bool {
    matches!(output, Output::File(file) | Output::RotatedFile(file, _) if absolute(file).ok() == absolute(path).ok())
}

/// Reads a list of prefixes. Likely mistakes are rejected, because they would silently match no key.
fn prefixes(values: &FlagValues, flag: &'static str) -> Result<Vec<Vec<u8>>, ConfigError> {
    let parse = |prefix: String| match prefix.as_str() {
        "*" => Ok(Vec::new()),
        text if text.is_empty() || text.contains('*') || text.trim() != text => {
            Err(ConfigError::AuditPrefix { flag, prefix })
        }
        _ => Ok(prefix.into_bytes()),
    };
    values.sorted_list(flag).into_iter().map(parse).collect()
}
