//! Serves the web console's files. They hold no data, so they need no token.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

/// The browser may load only these files and the API, and may not turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),*) => {
        &[
            ("/", include_str!("../../console/index.html")),
            $((concat!("/console/", $name), include_str!(concat!("../../console/", $name)))),*
        ]
    };
}

/// Each path with its contents.
const FILES: &[(&str, &str)] = files![
    "icon.svg",
    "style.css",
    "main.js",
    "api.js",
    "dom.js",
    "status.js",
    "actions.js",
    "charts.js",
    "pages/overview.js",
    "pages/transactions.js",
    "pages/transaction.js",
    "pages/rows.js",
    "pages/resolutions.js",
    "pages/locks.js",
    "pages/sessions.js",
    "pages/coverage.js",
    "pages/messages.js",
    "pages/databases.js",
    "pages/losses.js",
    "pages/cluster.js",
    "pages/audit.js"
];

pub(super) fn is_file(path: &str) -> bool {
    FILES.iter().any(|(own, _)| *own == path)
}

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |routes, &(path, contents)| {
        let kind = match path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/html; charset=utf-8",
        };
        let headers = [
            (CONTENT_TYPE, kind),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "same-origin"),
            (CACHE_CONTROL, "no-cache"),
        ];
        routes.route(path, get(async move || (headers, contents)))
    })
}
