//! A proxy for the socket of a real engine, which records the requests and can delay them.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;

use crate::fixture::DockerFixture;

pub(crate) struct EngineProxy {
    pub(crate) socket: PathBuf,
    requests: Arc<Mutex<Vec<String>>>,
}

impl EngineProxy {
    /// `hook` sees the first line of each request before the engine does. The threads run until the process exits.
    pub(crate) fn start(fixture: &DockerFixture, hook: impl Fn(&str) + Send + Sync + 'static) -> EngineProxy {
        let proxy = EngineProxy { socket: fixture.path().join("proxy.sock"), requests: Arc::default() };
        let listener = UnixListener::bind(&proxy.socket).unwrap();
        let engine_socket = fixture.host.trim_start_matches("unix://").to_owned();

        let requests = Arc::clone(&proxy.requests);
        let on_request = Arc::new(move |line: &str| {
            requests.lock().unwrap().push(line.to_owned());
            hook(line);
        });
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let engine = UnixStream::connect(&engine_socket).unwrap();
                let on_request = Arc::clone(&on_request);
                thread::spawn(move || {
                    thread::scope(|scope| {
                        scope.spawn(|| forward(&engine, &client, &|_| {}));
                        let _ = forward(&client, &engine, &*on_request);
                    });
                });
            }
        });
        proxy
    }

    pub(crate) fn count_requests(&self, containing: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|line| line.contains(containing)).count()
    }
}

/// A client writes the head of a request at once, so its first line starts what one read returns.
fn forward(mut from: &UnixStream, mut to: &UnixStream, on_request: &dyn Fn(&str)) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let first_line = buffer[..count].split(|byte| *byte == b'\r').next().unwrap();
        if first_line.ends_with(b" HTTP/1.1") {
            on_request(&String::from_utf8_lossy(first_line));
        }
        to.write_all(&buffer[..count])?;
    }
    to.shutdown(Shutdown::Both)
}
