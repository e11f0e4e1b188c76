//! Reads task output from the nodes that store it. One stream per node multiplexes many reads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use berth_proto::agent::{self, LogFrame, LogRequest, log_request};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Maximum number of frames buffered per read.
const FRAMES_MAX: usize = 1_024;
/// The flow control window of a read, in bytes.
pub const CREDIT: u64 = 512 * 1024;
/// Maximum size of the frames buffered per read. A node that obeys flow control stays far below it.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// Maximum number of requests queued per node.
const REQUESTS_MAX: usize = 256;

/// The streams of all nodes that are connected to this server. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct LogHub {
    // Held only for lookups, never across an await.
    links: Arc<Mutex<BTreeMap<String, Link>>>,
    next_link: Arc<AtomicU64>,
}

#[derive(Debug, Clone)]
struct Link {
    number: u64,
    requests: mpsc::Sender<LogRequest>,
    readers: Arc<Mutex<BTreeMap<u64, FrameQueue>>>,
    next_id: Arc<AtomicU64>,
}

/// The frames that wait for one reader. Each holds as many permits of `room` as it has bytes.
#[derive(Debug, Clone)]
struct FrameQueue {
    frames: mpsc::Sender<(LogFrame, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

impl FrameQueue {
    /// Returns `false` if the queue is full or closed.
    fn push(&self, frame: LogFrame) -> bool {
        let bytes = u32::try_from(frame.encoded_len()).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.room).try_acquire_many_owned(bytes);
        permit.is_ok_and(|permit| self.frames.try_send((frame, permit)).is_ok())
    }
}

/// The server's end of a node's stream.
#[derive(Debug)]
pub struct NodeLink {
    hub: LogHub,
    node: String,
    link: Link,
}

/// An open read of a task's output. Dropping it cancels the read.
#[derive(Debug)]
pub struct LogReader {
    id: u64,
    link: Link,
    frames: mpsc::Receiver<(LogFrame, OwnedSemaphorePermit)>,
}

impl LogHub {
    /// Registers a node's stream, replacing any older one. The receiver yields the requests to send to the
    /// node.
    pub fn connect(&self, node: &str) -> (NodeLink, mpsc::Receiver<LogRequest>) {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let number = self.next_link.fetch_add(1, Ordering::Relaxed);
        let link = Link { number, requests, readers: Arc::default(), next_id: Arc::new(AtomicU64::new(1)) };
        lock(&self.links).insert(node.to_owned(), link.clone());
        (NodeLink { hub: self.clone(), node: node.to_owned(), link }, receiver)
    }

    /// Starts a read from a node. Returns `None` if the node is not connected to this server.
    pub async fn open(&self, node: &str, mut open: agent::LogOpen) -> Option<LogReader> {
        let link = lock(&self.links).get(node).cloned()?;

        let id = link.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let room = Arc::new(Semaphore::new(BUFFERED_BYTES_MAX));
        lock(&link.readers).insert(id, FrameQueue { frames: sender, room });
        let reader = LogReader { id, link, frames };

        open.credit_bytes = CREDIT;
        let request = LogRequest { id, message: Some(log_request::Message::Open(open)) };
        reader.link.requests.send(request).await.ok()?;
        Some(reader)
    }

    /// Sends a node a message that is not part of a read. Returns `None` if the node is not connected to this
    /// server.
    pub async fn send(&self, node: &str, message: log_request::Message) -> Option<()> {
        let link = lock(&self.links).get(node).cloned()?;
        link.requests.send(LogRequest { id: 0, message: Some(message) }).await.ok()
    }
}

impl NodeLink {
    /// Passes a frame to its reader.
    pub fn deliver(&self, frame: LogFrame) {
        let id = frame.id;
        let reader = lock(&self.link.readers).get(&id).cloned();

        // Drop a reader that is too slow. It can resume from its last offset.
        if reader.is_none_or(|reader| !reader.push(frame)) {
            lock(&self.link.readers).remove(&id);
            let cancel = LogRequest { id, message: Some(log_request::Message::Cancel(agent::LogCancel {})) };
            let _ = self.link.requests.try_send(cancel);
        }
    }
}

impl Drop for NodeLink {
    fn drop(&mut self) {
        // If the node has reconnected, its newer link must stay.
        let mut links = lock(&self.hub.links);
        if links.get(&self.node).is_some_and(|link| link.number == self.link.number) {
            links.remove(&self.node);
        }
        drop(links);

        lock(&self.link.readers).clear();
    }
}

impl LogReader {
    /// The next frame; `None` if the node's stream has ended.
    pub async fn next(&mut self) -> Option<LogFrame> {
        self.frames.recv().await.map(|(frame, _)| frame)
    }

    /// Grants the node this many more bytes of credit.
    pub async fn grant(&self, bytes: u64) {
        let request = LogRequest { id: self.id, message: Some(log_request::Message::CreditBytes(bytes)) };
        // If the stream has ended, `next` reports it.
        let _ = self.link.requests.send(request).await;
    }
}

impl Drop for LogReader {
    fn drop(&mut self) {
        if lock(&self.link.readers).remove(&self.id).is_some() {
            let cancel =
                LogRequest { id: self.id, message: Some(log_request::Message::Cancel(agent::LogCancel {})) };
            // If this request is lost, the node stops once its credit runs out.
            let _ = self.link.requests.try_send(cancel);
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
