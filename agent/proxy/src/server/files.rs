//! Saves the routing table and reloads the node's credentials, in the background, so a slow disk delays no traffic.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use berth_tls::{Credentials, NodeTls};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::listeners::Ports;
use super::{Error, HOUSEKEEPING_INTERVAL};
use crate::shared::Proxy;
use crate::table::Table;

const TABLE: &str = "table.json";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Saved {
    #[serde(rename = "table")]
    pub(super) table: Table,
    pub(super) ports: Ports,
}

impl Saved {
    /// Reads the file. If it is unusable, the proxy starts without routes, which the servers send again.
    pub(super) fn load(dir: &Path) -> Saved {
        Saved::read(&dir.join(TABLE)).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot load the saved routing table");
            }
            Saved::default()
        })
    }

    fn read(path: &Path) -> io::Result<Saved> {
        berth_durable::remove_temporary_files(path)?;
        let bytes = fs::read(path)?;
        Ok(serde_json::from_slice(&bytes)?)
    }
}

/// Returns the routes that a proxy has saved in `dir`.
///
/// # Errors
/// Fails if the file exists but is unusable.
pub fn saved_table(dir: &Path) -> io::Result<Table> {
    match fs::read(dir.join(TABLE)) {
        Ok(bytes) => Ok(serde_json::from_slice::<Saved>(&bytes)?.table),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Table::default()),
        Err(error) => Err(error),
    }
}

/// Durably deletes the routes that a proxy has saved in `dir`, if any.
///
/// # Errors
/// Fails on I/O errors.
pub fn remove_saved_table(dir: &Path) -> io::Result<()> {
    berth_durable::remove_file(&dir.join(TABLE))
}

/// Saves the latest table at most once per interval, until the proxy is replaced.
pub(super) async fn save_changes(proxy: Arc<Proxy>, ports: Ports) {
    let mut is_failing = false;
    while !proxy.replaced.is_cancelled() {
        // Subscribe before reading the routes, so that no change is missed.
        let changed = proxy.routes_changed.notified();
        let routes = proxy.routes.load_full();
        let path = proxy.config.dir.join(TABLE);
        let written = blocking(move || {
            let saved = Saved { table: routes.table.clone(), ports };
            berth_durable::write_private_file(&path, &serde_json::to_vec(&saved)?)
        });
        let result = written.await;
        if !is_failing && let Err(error) = &result {
            tracing::warn!(%error, "cannot save the routing table; retrying");
        }
        is_failing = result.is_err();

        sleep(HOUSEKEEPING_INTERVAL).await;
        if !is_failing {
            changed.await;
        }
    }
}

/// Loads the credentials, and again whenever the agent has renewed them.
pub(super) fn follow_credentials(proxy: &Arc<Proxy>) -> Result<(), Error> {
    let Some(path) = proxy.config.keys.clone() else { return Ok(()) };
    let mut certificate =
        reload(proxy, &path, &[]).map_err(|source| Error::Credentials { path: path.clone(), source })?;

    let shared = Arc::clone(proxy);
    proxy.spawn(async move {
        loop {
            sleep(HOUSEKEEPING_INTERVAL).await;

            let proxy = Arc::clone(&shared);
            let path = path.clone();
            let current = certificate.clone();
            certificate = blocking(move || reload(&proxy, &path, &current)).await.unwrap_or_else(|error| {
                // An empty certificate marks a failed reload, so that only the first failure in a row is logged.
                if !certificate.is_empty() {
                    tracing::warn!(%error, "cannot reload the node's credentials; keeping the previous ones");
                }
                Vec::new()
            });
        }
    });
    Ok(())
}

/// Installs the credentials unless their certificate is `current`, and returns their certificate.
fn reload(proxy: &Proxy, dir: &Path, current: &[u8]) -> io::Result<Vec<u8>> {
    let keys = Credentials::open(dir).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
    let certificate = keys.certificate_der();
    if certificate != current {
        proxy.tls.store(Some(Arc::new(NodeTls::new(&keys)?)));
    }
    Ok(certificate)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}
