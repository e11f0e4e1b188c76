//! The interface for `berth exec` and for the live resource usage of a running task.

use std::fmt;
use std::io;
use std::path::Path;

use berth_shim::cgroup::LiveUsage;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc::{Receiver, Sender};

pub use berth_shim::exec::{ExecSpec, Frame, Resize};
pub use berth_shim::log::Stream;

/// A running attempt.
#[derive(Debug, Clone, Copy)]
pub struct AttemptRef<'a> {
    /// The attempt's name, which is unique on the node.
    pub name: &'a str,
    /// The attempt's directory.
    pub dir: &'a Path,
}

/// The input and output channels of an exec session.
#[derive(Debug)]
pub struct ExecChannels {
    /// Input from the client. If it closes without [`Frame::EndOfInput`], the command keeps running.
    pub input: Receiver<Frame>,
    /// The command's output, followed by its exit status. Dropping the receiver terminates the command.
    pub output: Sender<Frame>,
}

/// Runs commands in attempts of one kind and measures their usage. Unlike an executor, it may be slow,
/// because only the requesting client waits for it.
pub trait Inspector: fmt::Debug + Send + Sync {
    /// Runs a command inside an attempt until it exits or the client disconnects.
    fn exec(&self, attempt: AttemptRef<'_>, spec: ExecSpec, channels: ExecChannels)
    -> BoxFuture<'static, ()>;

    /// Returns an attempt's current resource usage, or `None` if it cannot be measured.
    fn usage(&self, attempt: AttemptRef<'_>) -> BoxFuture<'static, Option<LiveUsage>>;

    /// Returns true if the attempt has been frozen, because its disconnect timeout has expired.
    ///
    /// # Errors
    /// Fails if its cgroups cannot be found or read.
    fn is_frozen(&self, _attempt: AttemptRef<'_>) -> io::Result<bool> {
        Ok(false)
    }
}
