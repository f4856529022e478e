//! The files of the status page, which are compiled into the program. They contain no data about the member.

use crate::http::endpoints::Response;

/// Allows only the page's own files and requests, and forbids turning text into markup or code.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// One file of the page.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Asset {
    pub path: &'static str,
    content_type: &'static str,
    pub text: &'static str,
}

pub(super) const ASSETS: &[Asset] = &[
    Asset {
        path: "/status",
        content_type: "text/html; charset=utf-8",
        text: include_str!("page/index.html"),
    },
    Asset {
        path: "/status/page.css",
        content_type: "text/css; charset=utf-8",
        text: include_str!("page/page.css"),
    },
    Asset { path: "/status/icon.svg", content_type: "image/svg+xml", text: include_str!("page/icon.svg") },
    Asset { path: "/status/page.js", content_type: SCRIPT, text: include_str!("page/page.js") },
    Asset { path: "/status/report.js", content_type: SCRIPT, text: include_str!("page/report.js") },
    Asset { path: "/status/view.js", content_type: SCRIPT, text: include_str!("page/view.js") },
];

impl Asset {
    pub(super) fn response(&self) -> Response {
        Response::new(200, self.text)
            .with("content-type", self.content_type)
            .with("content-security-policy", CONTENT_SECURITY_POLICY)
            .with("x-content-type-options", "nosniff")
            .with("referrer-policy", "no-referrer")
    }
}
