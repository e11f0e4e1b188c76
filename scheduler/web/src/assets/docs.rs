//! Serves the documentation under `/docs/`. It contains no cluster data and needs no authentication.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{Redirect, Response};
use tokio::task::spawn_blocking;

use crate::assets;
use crate::error::ApiError;

static SITE: LazyLock<BTreeMap<String, Vec<u8>>> = LazyLock::new(berth_site::files);

pub(crate) async fn get(uri: Uri, headers: HeaderMap) -> Result<Response, ApiError> {
    let path = uri.path();
    let relative = path.strip_prefix("/docs/").unwrap_or_default();

    // The first request renders the site. Use a blocking thread, because the async runtime also handles the
    // server's messages.
    let site = spawn_blocking(|| &*SITE).await;
    let site = site.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;

    // Messages and alerts refer to pages by their Markdown path, such as docs/guides/access-control.md.
    let name =
        if path.ends_with('/') { format!("{relative}index.html") } else { relative.replace(".md", ".html") };
    let missing = || ApiError::new(StatusCode::NOT_FOUND, "page not found; see /docs/ for the index");
    let content = site.get(&name).ok_or_else(missing)?;
    Ok(assets::serve_file(&name, content, &headers))
}

/// Redirects `/docs` to `/docs/`, because relative links need the trailing slash.
pub(crate) async fn redirect_to_index() -> Redirect {
    Redirect::permanent("/docs/")
}
