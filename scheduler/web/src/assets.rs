//! Serves the web UI's static files, and adds security headers to all responses.

pub(crate) mod docs;

use std::sync::LazyLock;

use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};

use crate::error::ApiError;

/// The embedded files, as (path, contents).
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// `index.html` with a preload link for every module, so that the browser does not discover imports one round
/// trip at a time.
static INDEX: LazyLock<String> = LazyLock::new(|| {
    let modules = FILES.iter().filter(|(path, _)| path.ends_with(".js") && !path.ends_with("/worker.js"));
    let links: Vec<_> =
        modules.map(|(path, _)| format!(r#"<link rel="modulepreload" href="{path}" />"#)).collect();
    include_str!("../ui/index.html").replace("<!-- preloads -->", &links.join("\n    "))
});

/// The Content Security Policy. Scripts and styles load only from this origin, and Trusted Types prevent
/// strings from being injected as markup. Inline scripts in `index.html` are allowed by hash.
static CSP: LazyLock<HeaderValue> = LazyLock::new(|| {
    let scripts =
        INDEX.split("<script").skip(1).filter_map(|rest| rest.split_once('>')?.1.split("</script>").next());
    let hashes: Vec<_> = scripts
        .filter(|text| !text.is_empty())
        .map(|text| format!("'sha256-{}'", hash(text.as_bytes())))
        .collect();
    let hashes = hashes.join(" ");
    let policy = format!(
        "default-src 'none'; script-src 'self' {hashes}; style-src 'self'; img-src 'self'; connect-src 'self'; \
         worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types worker"
    );
    policy.parse().expect("the policy is ASCII")
});

/// Serves a static file, or `index.html` for client-side routes. These files contain no cluster data.
pub(crate) async fn get(uri: Uri, headers: HeaderMap) -> Result<Response, ApiError> {
    let path = uri.path();
    match FILES.iter().find(|(known, _)| *known == path) {
        Some((_, text)) => Ok(serve_file(path, text.as_bytes(), &headers)),
        None if path.starts_with("/ui/") => Err(ApiError::new(StatusCode::NOT_FOUND, "file not found")),
        None => Ok(serve_file("index.html", INDEX.as_bytes(), &headers)),
    }
}

/// Responds with a file, or with 304 if the browser's ETag matches.
pub(crate) fn serve_file(name: &str, contents: &'static [u8], headers: &HeaderMap) -> Response {
    let etag: HeaderValue = format!("\"{}\"", hash(contents)).parse().expect("base64 is ASCII");
    let (status, body) = if headers.get(IF_NONE_MATCH) == Some(&etag) {
        (StatusCode::NOT_MODIFIED, b"".as_slice())
    } else {
        (StatusCode::OK, contents)
    };
    (status, [(CONTENT_TYPE, content_type(name)), (CACHE_CONTROL, "no-cache")], [(ETAG, etag)], body)
        .into_response()
}

/// Adds the security headers to a response.
pub(crate) async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, CSP.clone());
    for (name, value) in [
        ("cache-control", "no-store"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("png") => "image/png",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

fn hash(contents: &[u8]) -> String {
    STANDARD.encode(digest(&SHA256, contents))
}
