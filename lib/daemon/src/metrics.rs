//! The metrics of a process, served on `/metrics`, and its health, served on `/health`.
//!
//! Names are `berth_<component>_<what>_<unit>`. A component registers its metrics through [`Component`],
//! which adds the first two parts. Counters get the suffix `_total`, as the format requires.

mod endpoint;
mod health;

pub use endpoint::{Endpoint, Error};
pub use health::{Health, Status};

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text;
use prometheus_client::registry::{Metric, Registry as Inner};

/// A number that only grows.
pub type Counter = prometheus_client::metrics::counter::Counter;
/// A number that goes up and down.
pub type Gauge = prometheus_client::metrics::gauge::Gauge;

/// All metrics of a process. Cheap to clone.
#[derive(Clone, Default)]
pub struct Registry {
    // Locked to register a metric and to encode a scrape. Measuring takes no lock.
    registered: Arc<Mutex<Registered>>,
}

#[derive(Default)]
struct Registered {
    inner: Inner,
    names: BTreeSet<String>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("names", &self.lock().names).finish_non_exhaustive()
    }
}

/// The part of a registry that belongs to one component.
#[derive(Clone, Debug)]
pub struct Component {
    registry: Registry,
    name: &'static str,
}

impl Registry {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The part for the component `name`, a lower-case word such as `raft`.
    ///
    /// # Panics
    /// When `name` is not made of lower-case letters, digits and single underscores.
    #[must_use]
    pub fn component(&self, name: &'static str) -> Component {
        assert_name(name);
        Component { registry: self.clone(), name }
    }

    /// All metrics as OpenMetrics text.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut output = String::new();
        text::encode(&mut output, &self.lock().inner).expect("writing to a String cannot fail");
        output
    }

    fn lock(&self) -> MutexGuard<'_, Registered> {
        self.registered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Each method registers `berth_<component>_<name>`; `help` is one sentence without a full stop.
///
/// # Panics
/// Each method panics if the name is not lower-case snake case, or is already registered in the registry.
impl Component {
    /// A counter; name it by what is counted, such as `entries`.
    #[must_use]
    pub fn counter(&self, name: &'static str, help: &'static str) -> Counter {
        self.register(name, help, Counter::default())
    }

    /// A gauge; the name ends in its unit, such as `queue_commands` or `log_bytes`.
    #[must_use]
    pub fn gauge(&self, name: &'static str, help: &'static str) -> Gauge {
        self.register(name, help, Gauge::default())
    }

    /// Registers a collector, which is asked for its metrics at each scrape. Use it for values that are
    /// cheaper to read than to keep. The names of its metrics get the prefix `berth_<component>_`.
    pub fn collect(&self, collector: Box<dyn Collector>) {
        let mut registered = self.registry.lock();
        let corner = registered.inner.sub_registry_with_prefix(format!("berth_{}", self.name));
        corner.register_collector(collector);
    }

    fn register<M: Metric + Clone>(&self, name: &'static str, help: &'static str, metric: M) -> M {
        assert_name(name);
        let full = format!("berth_{}_{name}", self.name);
        let mut registered = self.registry.lock();
        assert!(registered.names.insert(full.clone()), "the metric {full} is registered twice");
        registered.inner.register(full, help, metric.clone());
        metric
    }
}

fn assert_name(name: &str) {
    let word = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    assert!(name.split('_').all(word), "\"{name}\" is no lower-case snake case");
}

#[cfg(test)]
mod tests;
