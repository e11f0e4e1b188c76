//! The interface for `berth exec` and for the live resource usage of a running task.

use std::fmt;
use std::path::Path;

use berth_shim::cgroup::LiveUsage;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc::{Receiver, Sender};

pub use berth_shim::exec::{ExecSpec, Frame, Size};
pub use berth_shim::log::Stream;

/// A running attempt.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    /// Unique on the node.
    pub name: &'a str,
    /// The attempt's directory.
    pub dir: &'a Path,
}

/// The two directions of a visit.
#[derive(Debug)]
pub struct Talk {
    /// What the visitor types. When it ends without [`Frame::EndOfInput`], the program goes on.
    pub input: Receiver<Frame>,
    /// What the program writes, and then its end. The program is ended when nobody receives this any more.
    pub output: Sender<Frame>,
}

/// Receives the visitors of one kind of attempts, and measures these. Unlike an executor it may wait, because nothing but
/// the visitor waits for it.
pub trait Inspector: fmt::Debug + Send + Sync {
    /// Runs a program beside an attempt, until the program has ended or the visitor is gone.
    fn exec(&self, place: Place<'_>, order: ExecSpec, talk: Talk) -> BoxFuture<'static, ()>;

    /// What an attempt uses now; `None` when that cannot be measured.
    fn usage(&self, place: Place<'_>) -> BoxFuture<'static, Option<LiveUsage>>;
}
