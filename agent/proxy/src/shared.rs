//! The state that the control loop writes and all connections read, and the spawning of tasks that end with the proxy.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use berth_tls::NodeTls;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::builtin::Builtin;
use crate::config::Config;
use crate::limits::Limits;
use crate::local::LocalTasks;
use crate::memory::Memory;
use crate::routes::Routes;
use crate::table::Table;

/// Extracts the serial from the claims of a node's certificate, for comparison with [`crate::Peer::min_serial`].
pub type ReadSerial = fn(claims: &[u8]) -> Option<u64>;

/// What all connections share.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub(crate) config: Config,
    pub(crate) routes: ArcSwap<Routes>,
    pub(crate) routes_changed: Notify,
    pub(crate) tasks: Arc<LocalTasks>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) tls: ArcSwapOption<NodeTls>,
    pub(crate) read_serial: ReadSerial,
    pub(crate) builtin: Option<Arc<dyn Builtin>>,
    /// Cancelled when a successor has the listeners.
    pub(crate) replaced: CancellationToken,
    /// Cancelled when clients have had time to move to the successor.
    pub(crate) retired: CancellationToken,
    pub(crate) stopped: CancellationToken,
    pub(crate) connections: TaskTracker,
    runtime: Handle,
}

impl Proxy {
    /// Creates a proxy without routes or tasks, on the current Tokio runtime.
    pub(crate) fn new(config: Config, read_serial: ReadSerial, builtin: Option<Arc<dyn Builtin>>) -> Proxy {
        Proxy {
            routes: ArcSwap::default(),
            routes_changed: Notify::new(),
            tasks: Arc::default(),
            // The proxy's own buffers get one half of the memory, and the kernel's queues the other.
            limits: Arc::new(Limits::new(config.connections_per_tenant, config.memory_bytes / 2)),
            memory: Arc::new(Memory::new(config.memory_bytes / 2)),
            tls: ArcSwapOption::empty(),
            read_serial,
            builtin,
            replaced: CancellationToken::new(),
            retired: CancellationToken::new(),
            stopped: CancellationToken::new(),
            connections: TaskTracker::new(),
            runtime: Handle::current(),
            config,
        }
    }

    /// Runs `work` until the proxy stops.
    pub(crate) fn spawn(&self, work: impl Future<Output: Send> + Send + 'static) {
        self.runtime.spawn(self.stopped.child_token().run_until_cancelled_owned(Box::pin(work)));
    }

    /// Like [`Proxy::spawn`], for work that a replaced proxy finishes before it exits.
    pub(crate) fn spawn_connection(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.connections.track_future(work));
    }

    pub(crate) fn set_table(&self, table: Table) {
        let previous = self.routes.load_full();
        if previous.table != table {
            let next = Arc::new(Routes::new(table, &self.config, &previous));
            self.routes.store(Arc::clone(&next));
            previous.depose_leaders(&next);
            self.routes_changed.notify_waiters();
        }
    }

    /// Completes when the routes meet a condition.
    pub(crate) async fn wait_for_routes(&self, condition: impl Fn(&Routes) -> bool) {
        loop {
            let changed = self.routes_changed.notified();
            if condition(&self.routes.load()) {
                return;
            }
            changed.await;
        }
    }
}
