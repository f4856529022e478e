//! Parses the URL of a target.
//!
//! Almost any text is a valid relative path, so a mistyped URL would put the backup on the disk of the host that it
//! is meant to outlive. Text that resembles a URL is therefore never taken for a directory.

/// The place that a URL names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location<'a> {
    Directory(&'a str),
    S3 { bucket: &'a str, prefix: &'a str },
}

/// The reason why a text names no target.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LocationError {
    #[error(
        "it is neither an S3 URL nor a plain path. Write s3://BUCKET/PREFIX for a bucket, or a path that begins \
         with / or ./ for a directory"
    )]
    Syntax,
    #[error("write s3://BUCKET/PREFIX, and give the endpoint and the credentials in AWS_* variables")]
    Authority,
}

impl Location<'_> {
    /// Parses `s3://BUCKET/PREFIX`, `file:///PATH` or a path.
    pub(crate) fn parse(url: &str) -> Result<Location<'_>, LocationError> {
        if let Some(rest) = url.strip_prefix("s3://") {
            return match rest.split_once('/').unwrap_or((rest, "")) {
                ("", _) => Err(LocationError::Syntax),
                (bucket, _) if bucket.contains(['@', ':']) => Err(LocationError::Authority),
                (bucket, prefix) => Ok(Location::S3 { bucket, prefix }),
            };
        }
        let path = url.strip_prefix("file://").filter(|path| path.starts_with('/')).unwrap_or(url);
        let (first, rest) = path.split_once('/').unwrap_or((path, ""));
        let is_path = match first {
            "" | "." | ".." => !path.is_empty(),
            // The shell does not expand the tilde in `--to=~/backups`.
            _ => !(first.contains([':', ';']) || first.starts_with('~') || rest.starts_with('/')),
        };
        if is_path && !path.contains("://") {
            Ok(Location::Directory(path))
        } else {
            Err(LocationError::Syntax)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_resembles_a_url_is_never_a_directory() {
        let urls = "s3:/b s3:b s3:///b s3:// s3: S3://b s3//b s3;//b s3;/b s3::/b s3:\\\\b s3a://b gs://b gs:/b \
                    https://host/b https:/host/b file:/a file://a ://b host:/a user@host:a ~/a ./s3://b";
        for url in urls.split(' ').chain(["", " s3://b"]) {
            assert_eq!(Location::parse(url), Err(LocationError::Syntax), "{url}");
        }
        assert_eq!(Location::parse("s3://host:9000/b"), Err(LocationError::Authority));
    }

    #[test]
    fn paths_and_buckets_are_accepted() {
        for path in ["a", "a/", "a/b", "a/14:30", "/a:b", "//a", "./s3:b", ".", "..//a"] {
            assert_eq!(Location::parse(path), Ok(Location::Directory(path)));
        }
        assert_eq!(Location::parse("file:///a"), Ok(Location::Directory("/a")));
        assert_eq!(Location::parse("s3://b"), Ok(Location::S3 { bucket: "b", prefix: "" }));
        assert_eq!(Location::parse("s3://b/a/c"), Ok(Location::S3 { bucket: "b", prefix: "a/c" }));
    }
}
