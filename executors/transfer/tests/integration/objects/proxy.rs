//! An HTTP proxy that records the traffic between a transfer and a server, and can answer in its place.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::Result;

/// A request with a body of at least this many bytes is large.
const LARGE_BODY: usize = 1 << 20;

type Interceptor = Box<dyn FnMut(&str) -> Option<String> + Send>;

#[derive(Default)]
struct Traffic {
    /// The first line of each request.
    requests: Vec<String>,
    large_requests: usize,
    server_errors: usize,
    /// The number of large requests that reach the server, if it is limited.
    max_large_requests: Option<usize>,
    interceptor: Option<Interceptor>,
}

#[derive(Clone)]
pub(crate) struct Proxy {
    port: u16,
    server_port: u16,
    traffic: Arc<Mutex<Traffic>>,
}

impl Proxy {
    pub(crate) fn start(server_port: u16) -> Result<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy = Proxy { port: listener.local_addr()?.port(), server_port, traffic: Arc::default() };
        let shared = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = shared.clone();
                thread::spawn(move || proxy.serve(&client));
            }
        });
        Ok(proxy)
    }

    /// Points the text of a connection to this proxy.
    pub(crate) fn redirect(&self, connection: &str) -> String {
        connection.replace(&format!("127.0.0.1:{}", self.server_port), &format!("127.0.0.1:{}", self.port))
    }

    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn reset(&self) {
        *self.traffic() = Traffic::default();
    }

    /// Leaves all large requests after the first `count` unanswered, until the next reset.
    pub(super) fn drop_large_requests_after(&self, count: usize) {
        self.traffic().max_large_requests = Some(count);
    }

    /// Calls `answer` with the head of each request, until the next reset. If it returns a response, the request
    /// does not reach the server. An empty response leaves the client waiting.
    pub(crate) fn intercept(&self, answer: impl FnMut(&str) -> Option<String> + Send + 'static) {
        self.traffic().interceptor = Some(Box::new(answer));
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.traffic().requests.clone()
    }

    /// Returns the number of requests whose first line contains `text`.
    pub(super) fn count(&self, text: &str) -> usize {
        self.traffic().requests.iter().filter(|line| line.contains(text)).count()
    }

    pub(super) fn large_requests(&self) -> usize {
        self.traffic().large_requests
    }

    /// Returns the number of responses from the server that had the status 500.
    pub(super) fn server_errors(&self) -> usize {
        self.traffic().server_errors
    }

    fn serve(&self, client: &TcpStream) -> Result<()> {
        let server = TcpStream::connect(("127.0.0.1", self.server_port))?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        thread::scope(|scope| {
            scope.spawn(|| {
                let _ = self.forward_responses(&server, client);
                client.shutdown(Shutdown::Both)
            });
            let forwarded = self.forward_requests(client, &server);
            server.shutdown(Shutdown::Both)?;
            forwarded
        })
    }

    fn forward_requests(&self, client: &TcpStream, mut server: &TcpStream) -> Result<()> {
        let mut client = BufReader::new(client);
        loop {
            let mut head = String::new();
            while client.read_line(&mut head)? > 2 {}
            let Some(line) = head.lines().next() else { return Ok(()) };
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.unwrap_or("0").parse()?];
            client.read_exact(&mut body)?;

            let answer = self.traffic().interceptor.as_mut().and_then(|answer| answer(&head));
            let may_pass = self.record(line, body.len() >= LARGE_BODY);
            if let Some(response) = answer {
                client.get_mut().write_all(response.as_bytes())?;
            } else if may_pass {
                server.write_all(&[head.as_bytes(), &body].concat())?;
            }
        }
    }

    fn forward_responses(&self, mut server: &TcpStream, mut client: &TcpStream) -> io::Result<()> {
        let mut buffer = [0; 8192];
        loop {
            let length = server.read(&mut buffer)?;
            if length == 0 {
                return Ok(());
            }

            // The client awaits each response before its next request, so a response begins a read.
            let received = &buffer[..length];
            self.traffic().server_errors += usize::from(received.starts_with(b"HTTP/1.1 500"));
            client.write_all(received)?;
        }
    }

    /// Records a request, and returns `true` if it may reach the server.
    fn record(&self, line: &str, is_large: bool) -> bool {
        let mut traffic = self.traffic();
        traffic.requests.push(line.to_owned());
        traffic.large_requests += usize::from(is_large);
        !is_large || traffic.max_large_requests.is_none_or(|max| traffic.large_requests <= max)
    }
}
