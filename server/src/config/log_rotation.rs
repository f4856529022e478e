//! Parses `--log-rotation-config-json` by the rules of Go's JSON decoder, with etcd's error messages.

use serde_json::Value;

use super::error::ConfigError;
use crate::telemetry::logging::Rotation;

/// The size of a log file in MiB if `maxsize` is 0 or missing.
const SIZE_MIB_DEFAULT: u64 = 100;

/// Parses the settings. Keys are matched without regard to case, and unknown keys and `null` are ignored.
///
/// `backups_default` is the number of older files that are kept if neither `maxbackups` nor an age is given.
pub(super) fn parse(json: &str, mut backups_default: Option<u64>) -> Result<Rotation, ConfigError> {
    let settings: Value = serde_json::from_str(json).map_err(|error| {
        ConfigError::RotationSyntax(if error.is_eof() {
            "unexpected end of JSON input".to_owned()
        } else {
            error.to_string()
        })
    })?;
    let Value::Object(settings) = settings else {
        let (found, target) =
            (type_name(&settings).to_owned(), "value of type embed.logRotationConfig".into());
        return Err(ConfigError::RotationType { found, target });
    };
    let mut rotation = Rotation {
        file_bytes_max: SIZE_MIB_DEFAULT << 20,
        age_days_max: None,
        backups_max: None,
        uses_local_time: false,
        is_compressed: false,
    };
    // Zero and negative numbers mean that there is no limit, or select the default size.
    let limit = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
    for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
        let key = key.to_lowercase();
        let mismatch = |go_type: &str| ConfigError::RotationType {
            found: match value {
                Value::Number(number) if go_type == "int" => format!("number {number}"),
                _ => type_name(value).to_owned(),
            },
            target: format!("struct field logRotationConfig.Logger.{key} of type {go_type}"),
        };
        let int = || value.as_i64().ok_or_else(|| mismatch("int"));
        let bool = || value.as_bool().ok_or_else(|| mismatch("bool"));
        match key.as_str() {
            "maxsize" => {
                rotation.file_bytes_max = limit(int()?).unwrap_or(SIZE_MIB_DEFAULT).saturating_mul(1 << 20)
            }
            "maxage" => rotation.age_days_max = limit(int()?),
            "maxbackups" => {
                rotation.backups_max = limit(int()?);
                backups_default = None;
            }
            "localtime" => rotation.uses_local_time = bool()?,
            "compress" => rotation.is_compressed = bool()?,
            // As in etcd, the path comes from `--log-outputs`, and only the type of this value is checked.
            "filename" if !value.is_string() => return Err(mismatch("string")),
            _ => {}
        }
    }
    if rotation.age_days_max.is_none() {
        rotation.backups_max = rotation.backups_max.or(backups_default);
    }
    Ok(rotation)
}

/// Returns the name that Go's decoder has for the type of `value`.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_fields_are_read_in_any_case() {
        let json =
            r#"{"MaxSize": 2, "maxage": 3, "maxbackups": 4, "localtime": true, "compress": true, "x": 1}"#;
        let expected = Rotation {
            file_bytes_max: 2 << 20,
            age_days_max: Some(3),
            backups_max: Some(4),
            uses_local_time: true,
            is_compressed: true,
        };
        assert_eq!(parse(json, None).unwrap(), expected);
    }

    #[test]
    fn zero_selects_the_default_size_and_no_limits() {
        let rotation =
            parse(r#"{"maxsize": 0, "maxage": 0, "maxbackups": -1, "compress": null}"#, None).unwrap();
        assert_eq!(
            (rotation.file_bytes_max, rotation.age_days_max, rotation.backups_max),
            (100 << 20, None, None)
        );
    }

    /// The messages are those of etcd 3.7.2.
    #[test]
    fn invalid_settings_have_etcds_messages() {
        let message = |json| parse(json, None).unwrap_err().to_string();
        let field = "into Go struct field logRotationConfig.Logger";
        for (json, expected) in [
            (r#"{"maxsize":"1"}"#, format!("string {field}.maxsize of type int")),
            (r#"{"MaxSize":1.5}"#, format!("number 1.5 {field}.maxsize of type int")),
            (r#"{"compress":1}"#, format!("number {field}.compress of type bool")),
            (r#"{"filename":3}"#, format!("number {field}.filename of type string")),
            ("[1]", "array into Go value of type embed.logRotationConfig".to_owned()),
        ] {
            assert_eq!(
                message(json),
                format!("invalid log rotation config: json: cannot unmarshal {expected}")
            );
        }
        for json in ["", r#"{"maxsize":1"#] {
            assert_eq!(
                message(json),
                "improperly formatted log rotation config: unexpected end of JSON input"
            );
        }
    }

    #[test]
    fn negative_size_selects_the_default() {
        assert_eq!(parse(r#"{"maxsize":-1}"#, None).unwrap().file_bytes_max, 100 << 20);
    }
}
