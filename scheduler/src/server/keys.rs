//! The keys of a server, from its first start on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_raft::node;
use berth_tls::Keys;

use crate::config::{Birth, Config, KEYS};
use crate::raft_log::Log;

/// How often a server looks whether its certificate is old.
const LOOK_AT_KEYS_EVERY: Duration = Duration::from_secs(600);

/// The keys of this server. One that begins a cluster alone makes them.
pub(super) fn open(config: &Config) -> Result<Option<Arc<Keys>>, berth_tls::Error> {
    let dir = config.data_dir.join(KEYS);
    let had_log = config.data_dir.join(node::FOUNDED).exists();
    let member = match &config.birth {
        Birth::Alone { .. } => 1,
        Birth::Together { id, .. } | Birth::Join { id, .. } => *id,
    };
    let keys = match (Keys::open(&dir)?, &config.birth) {
        (None, Birth::Alone { .. }) if !had_log => Some(Keys::found(&dir, member)?),
        // Others may have joined it since, and have no keys.
        (None, birth) if config.make_keys || matches!(birth, Birth::Alone { .. }) => {
            let keys = Keys::found(&dir, member)?;
            keys.set_mixed(true)?;
            Some(keys)
        }
        (keys, _) => keys,
    };
    Ok(keys.map(Arc::new))
}

/// Waits until an operator closes the cluster to those without keys. Then servers without any are not spoken with.
pub(super) async fn close(log: Log, keys: Option<Arc<Keys>>, mixed: Arc<AtomicBool>) {
    let mut views = log.views();
    while !views.latest().state.tables().header.closed {
        let next = views.latest().applied.index + 1;
        if views.at_least(next).await.is_none() {
            return;
        }
    }
    if let Some(keys) = keys
        && mixed.swap(false, Ordering::Relaxed)
        && let Err(error) = keys.set_mixed(false)
    {
        tracing::error!(%error, "after its next start this server speaks again with others that have no keys");
    }
}

/// Renews the server's certificate before it ends.
pub(super) async fn renew(keys: Arc<Keys>) {
    loop {
        if keys.is_old()
            && let Err(error) = keys.renew_server()
        {
            tracing::error!(%error, "the server's certificate cannot be renewed");
        }
        tokio::time::sleep(LOOK_AT_KEYS_EVERY).await;
    }
}
