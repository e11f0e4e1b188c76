//! The files of the page, and the headers that keep everything else out of it.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, StatusCode};
use ring::digest::{SHA256, digest};

use crate::problem::Problem;
use crate::response::{self, Response};

/// Paths and contents.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// It names all modules, so that a browser need not find them import by import.
static INDEX: LazyLock<String> = LazyLock::new(|| {
    let modules = FILES.iter().filter(|(path, _)| path.ends_with(".js") && !path.ends_with("/worker.js"));
    let links: Vec<_> =
        modules.map(|(path, _)| format!(r#"<link rel="modulepreload" href="{path}" />"#)).collect();
    include_str!("../page/index.html").replace("<!-- preloads -->", &links.join("\n    "))
});

/// Scripts and styles come only from these files, and no text can become markup. The scripts within `index.html` are allowed by
/// their hashes.
static POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let scripts =
        INDEX.split("<script").skip(1).filter_map(|rest| rest.split_once('>')?.1.split("</script>").next());
    let hashes: Vec<_> =
        scripts.filter(|text| !text.is_empty()).map(|text| format!("'sha256-{}'", hash(text))).collect();
    let hashes = hashes.join(" ");
    let policy = format!(
        "default-src 'none'; script-src 'self' {hashes}; style-src 'self'; img-src 'self'; connect-src 'self'; \
         worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types worker"
    );
    policy.parse().expect("the policy is ASCII")
});

/// A file below `/page/`. Every other path is a view, which `index.html` shows. No file has data of the cluster.
pub(crate) fn get(path: &str, headers: &HeaderMap) -> Result<Response, Problem> {
    match FILES.iter().find(|(known, _)| *known == path) {
        Some((_, text)) => Ok(answer(path, text, headers)),
        None if path.starts_with("/page/") => {
            Err(Problem::new(StatusCode::NOT_FOUND, "there is no such file"))
        }
        None => Ok(answer("index.html", &INDEX, headers)),
    }
}

/// Sends a file, unless the browser has it already.
pub(crate) fn answer(name: &str, text: &'static str, headers: &HeaderMap) -> Response {
    let tag: HeaderValue = format!("\"{}\"", hash(text)).parse().expect("base64 is ASCII");
    let (status, text) = if headers.get(IF_NONE_MATCH) == Some(&tag) {
        (StatusCode::NOT_MODIFIED, "")
    } else {
        (StatusCode::OK, text)
    };
    let mut response = response::whole(content_type(name), text);
    *response.status_mut() = status;
    response.headers_mut().extend([(ETAG, tag), (CACHE_CONTROL, HeaderValue::from_static("no-cache"))]);
    response
}

/// Adds the headers that every response has.
pub(crate) fn protect(headers: &mut HeaderMap) {
    headers.insert(CONTENT_SECURITY_POLICY, POLICY.clone());
    for (name, value) in [
        ("cache-control", "no-store"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

fn hash(text: &str) -> String {
    STANDARD.encode(digest(&SHA256, text.as_bytes()))
}
