//! Serves the documentation under `/docs/`. It contains no cluster data and needs no authentication.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{Redirect, Response};
use tokio::task::spawn_blocking;

use crate::assets;
use crate::error::ApiError;

static SITE: LazyLock<BTreeMap<String, String>> = LazyLock::new(berth_site::files);

pub(crate) async fn get(uri: Uri, headers: HeaderMap) -> Result<Response, ApiError> {
    let path = uri.path();
    let below = path.strip_prefix("/docs/").unwrap_or_default();
    // The first reader waits until the site is rendered. The messages of a server must not.
    let site = spawn_blocking(|| &*SITE).await;
    let site = site.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    // Messages and alerts name pages by their sources, such as docs/access.md.
    let name = if path.ends_with('/') { format!("{below}index.html") } else { below.replace(".md", ".html") };
    let missing = || ApiError::new(StatusCode::NOT_FOUND, "there is no such page; /docs/ lists all of them");
    Ok(assets::answer(&name, site.get(&name).ok_or_else(missing)?, &headers))
}

/// Relative links need the slash at the end.
pub(crate) async fn redirect_to_index() -> Redirect {
    Redirect::permanent("/docs/")
}
