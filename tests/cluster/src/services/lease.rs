//! Lends clusters to tests, because starting one takes as long as a typical test.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use anyhow::Result;

use super::site::Site;

/// The clusters that no test is using. They stop when the last lease ends.
type Idle = Mutex<Vec<Arc<Site>>>;

pub(super) struct Lease {
    site: Arc<Site>,
    idle: Arc<Idle>,
    is_reusable: AtomicBool,
}

impl Lease {
    /// Borrows a cluster together with other tests. Returns `None` if the test must be skipped.
    pub(super) fn shared() -> Result<Option<Arc<Lease>>> {
        static SHARED: Mutex<Weak<Lease>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(lease) = shared.upgrade() {
            return Ok(Some(lease));
        }
        Ok(Lease::exclusive()?.inspect(|lease| *shared = Arc::downgrade(lease)))
    }

    /// Borrows a cluster for a test that would disturb others. The test must undo its changes before it succeeds.
    pub(super) fn exclusive() -> Result<Option<Arc<Lease>>> {
        let idle = idle();
        let reused = idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let site = if reused.is_some() { reused } else { Site::new()?.map(Arc::new) };
        Ok(site.map(|site| Arc::new(Lease { site, idle, is_reusable: true.into() })))
    }

    /// Starts a cluster that no other test uses, before or after.
    pub(super) fn disposable() -> Result<Option<Arc<Lease>>> {
        let idle = idle();
        Ok(Site::new()?.map(|site| Arc::new(Lease { site: Arc::new(site), idle, is_reusable: false.into() })))
    }

    pub(super) fn is_reusable(&self) -> bool {
        self.is_reusable.load(Ordering::Relaxed)
    }

    /// Stops the cluster when this lease ends.
    pub(super) fn discard(&self) {
        self.is_reusable.store(false, Ordering::Relaxed);
    }
}

/// Returns the list of idle clusters. A static is never dropped, so it holds only a weak reference: the
/// leases own the list, and dropping the last of them stops the clusters.
fn idle() -> Arc<Idle> {
    static IDLE: Mutex<Weak<Idle>> = Mutex::new(Weak::new());
    let mut current = IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    let idle = current.upgrade().unwrap_or_default();
    *current = Arc::downgrade(&idle);
    idle
}

impl Deref for Lease {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_reusable() && !std::thread::panicking() {
            self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&self.site));
        }
    }
}
