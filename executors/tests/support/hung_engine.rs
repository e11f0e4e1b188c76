//! A fake Docker engine that accepts connections and hangs on most or all requests.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

#[derive(Debug)]
pub(crate) struct HungEngine {
    pub(crate) socket: PathBuf,
    appears_ready: Arc<AtomicBool>,
}

impl HungEngine {
    /// Listens on a socket in `dir`. Its threads run until the test process exits.
    pub(crate) fn new(dir: &Path) -> HungEngine {
        let socket = dir.join("engine.sock");
        let listener = UnixListener::bind(&socket).expect("the directory is new");
        let appears_ready = Arc::new(AtomicBool::new(false));
        let engine = HungEngine { socket, appears_ready: Arc::clone(&appears_ready) };
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let appears_ready = Arc::clone(&appears_ready);
                thread::spawn(move || serve(stream, &appears_ready));
            }
        });
        engine
    }

    /// Sets whether the engine responds to pings, and to version and image queries, which makes it appear ready. It never
    /// responds to anything else.
    pub(crate) fn set_appears_ready(&self, appears_ready: bool) {
        self.appears_ready.store(appears_ready, Ordering::SeqCst);
    }
}

fn serve(stream: UnixStream, appears_ready: &AtomicBool) {
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    while let Some(request) = lines.next() {
        // Skip the headers. The requests that this fake engine answers have no body.
        let _ = lines.by_ref().take_while(|line| !line.is_empty()).count();
        let path = request.split(' ').nth(1).unwrap_or_default();
        let body = match path.rsplit('/').next() {
            Some("_ping") => "OK",
            Some("version" | "info") => r#"{"Version":"0","ApiVersion":"1.41","MinAPIVersion":"1.24"}"#,
            Some("json") if path.contains("/images/") => {
                r#"{"Id":"sha256:0000000000000000000000000000000000000000000000000000000000000000","RepoTags":["berth-any:1"]}"#
            }
            Some(_) | None => continue,
        };
        if appears_ready.load(Ordering::SeqCst) {
            let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json";
            // The client may have disconnected.
            let _ = write!(&stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    }
}
