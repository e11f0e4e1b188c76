//! The documentation, below `/docs/`. It has no data of the cluster, so everybody may read it.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use http::header::LOCATION;
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::task::spawn_blocking;

use crate::files;
use crate::problem::Problem;
use crate::response::{self, Response};

static SITE: LazyLock<BTreeMap<String, String>> = LazyLock::new(berth_site::files);

pub(crate) fn has(path: &str) -> bool {
    path.split('/').nth(1) == Some("docs")
}

pub(crate) async fn get(path: &str, headers: &HeaderMap) -> Result<Response, Problem> {
    let Some(below) = path.strip_prefix("/docs/") else { return Ok(redirect_home()) };
    // The first reader waits until the site is rendered. The messages of a server must not.
    let site = spawn_blocking(|| &*SITE).await;
    let site = site.map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    // Messages and alerts name pages by their sources, such as docs/access.md.
    let name = if path.ends_with('/') { format!("{below}index.html") } else { below.replace(".md", ".html") };
    let missing = || Problem::new(StatusCode::NOT_FOUND, "there is no such page; /docs/ lists all of them");
    Ok(files::answer(&name, site.get(&name).ok_or_else(missing)?, headers))
}

/// Relative links need the slash at the end.
fn redirect_home() -> Response {
    let mut response = response::whole("text/plain", "");
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("/docs/"));
    response
}
