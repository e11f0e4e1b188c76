//! Reads task output from the nodes that store it. One stream per node multiplexes many reads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use berth_proto::agent::{self, LogFrame, LogRequest, log_request};
use tokio::sync::mpsc;

/// The most frames of one read that wait for the reader. Credit limits their bytes.
const FRAMES_MAX: usize = 1_024;
/// How many bytes a node may send before the reader has taken them.
pub const CREDIT: u64 = 512 * 1024;
/// The most requests that wait for one node.
const REQUESTS_MAX: usize = 256;

/// The streams of all nodes that are connected to this server. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct LogHub {
    // Locked only for look-ups, never over an await.
    links: Arc<Mutex<BTreeMap<String, Link>>>,
    next_link: Arc<AtomicU64>,
}

#[derive(Debug, Clone)]
struct Link {
    number: u64,
    requests: mpsc::Sender<LogRequest>,
    readers: Arc<Mutex<BTreeMap<u64, mpsc::Sender<LogFrame>>>>,
    next_id: Arc<AtomicU64>,
}

/// The server's end of a node's stream.
#[derive(Debug)]
pub struct NodeLink {
    hub: LogHub,
    node: String,
    link: Link,
}

/// One read of a task's output. Dropping the value ends the read.
#[derive(Debug)]
pub struct Reading {
    id: u64,
    link: Link,
    frames: mpsc::Receiver<LogFrame>,
}

impl LogHub {
    /// Registers the stream of a node. The receiver returns the requests for the node. An older stream of the
    /// node is no longer used.
    pub fn connect(&self, node: &str) -> (NodeLink, mpsc::Receiver<LogRequest>) {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let number = self.next_link.fetch_add(1, Ordering::Relaxed);
        let link = Link { number, requests, readers: Arc::default(), next_id: Arc::new(AtomicU64::new(1)) };
        lock(&self.links).insert(node.to_owned(), link.clone());
        (NodeLink { hub: self.clone(), node: node.to_owned(), link }, receiver)
    }

    /// Begins to read from a node; `None` if the node is not connected to this server.
    pub async fn open(&self, node: &str, mut open: agent::LogOpen) -> Option<Reading> {
        let link = lock(&self.links).get(node).cloned()?;
        let id = link.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        lock(&link.readers).insert(id, sender);
        let reading = Reading { id, link, frames };
        open.credit_bytes = CREDIT;
        let request = LogRequest { id, message: Some(log_request::Message::Open(open)) };
        reading.link.requests.send(request).await.ok()?;
        Some(reading)
    }

    /// Tells a node something that is about no log; `None` if the node is not connected to this server.
    pub async fn tell(&self, node: &str, message: log_request::Message) -> Option<()> {
        let link = lock(&self.links).get(node).cloned()?;
        link.requests.send(LogRequest { id: 0, message: Some(message) }).await.ok()
    }
}

impl NodeLink {
    /// Passes a frame to its reader.
    pub fn deliver(&self, frame: LogFrame) {
        let id = frame.id;
        let reader = lock(&self.link.readers).get(&id).cloned();
        // A reader that is too slow is dropped. It may continue from its last offset.
        if reader.is_none_or(|reader| reader.try_send(frame).is_err()) {
            lock(&self.link.readers).remove(&id);
            let cancel = LogRequest { id, message: Some(log_request::Message::Cancel(agent::LogCancel {})) };
            let _ = self.link.requests.try_send(cancel);
        }
    }
}

impl Drop for NodeLink {
    fn drop(&mut self) {
        let mut links = lock(&self.hub.links);
        if links.get(&self.node).is_some_and(|link| link.number == self.link.number) {
            links.remove(&self.node);
        }
        drop(links);
        lock(&self.link.readers).clear();
    }
}

impl Reading {
    /// The next frame; `None` if the node's stream has ended.
    pub async fn next(&mut self) -> Option<LogFrame> {
        self.frames.recv().await
    }

    /// Allows the node to send this many more bytes.
    pub async fn grant(&self, bytes: u64) {
        let request = LogRequest { id: self.id, message: Some(log_request::Message::CreditBytes(bytes)) };
        // If the stream has ended, `next` reports it.
        let _ = self.link.requests.send(request).await;
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        if lock(&self.link.readers).remove(&self.id).is_some() {
            let cancel =
                LogRequest { id: self.id, message: Some(log_request::Message::Cancel(agent::LogCancel {})) };
            // If this request is lost, the node stops by itself when its credit is used up.
            let _ = self.link.requests.try_send(cancel);
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
