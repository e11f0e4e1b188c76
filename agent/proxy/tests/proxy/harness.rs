//! Two real service proxies on loopback addresses, with servers and clients to send traffic through them.
//! The tests play the agents, which announce tasks and routing tables.
//!
//! Without a firewall rule, a caller's virtual IP address is the address on which its proxy listens.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Barrier};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use berth_proxy::{
    AttemptId, Client, Config, Endpoint, Peer, Port, PortGrant, Protocol, Server, Service, ServiceCounters,
    Table, Task,
};
use berth_tls::{CertificateRequest, CredentialBundle, Credentials, HostKey, Identity};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;
use tokio::runtime::{Builder, Handle, Runtime};

pub(crate) const TENANT: &str = "shop";
pub(crate) const PORT: u16 = 21_780;
pub(crate) const PUBLISHED: u16 = 21_781;
pub(crate) const CONNECTIONS_MAX: usize = 32;
pub(crate) const MEMORY_BYTES: u64 = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);
const WORKERS: usize = 2;

/// Returns a new loopback address. Each process takes a block of 1,024 from 127.128.0.0 on, chosen by its
/// PID, so that concurrent tests can use the same port numbers.
pub(crate) fn new_address() -> Ipv4Addr {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    Ipv4Addr::from_bits(0x7f80_0000 + ((std::process::id() % 4_096) << 10) + NEXT.fetch_add(1, SeqCst))
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out");
        thread::sleep(Duration::from_millis(5));
    }
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build().unwrap()
}

/// Two nodes. The callers are on `near`.
pub(crate) struct Cluster {
    pub(crate) near: Node,
    pub(crate) far: Node,
    pub(crate) authority: Credentials,
    _dir: TempDir,
}

impl Cluster {
    pub(crate) fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let authority = Credentials::bootstrap(&dir.path().join("server"), 1).unwrap();
        let [near, far] = ["near", "far"].map(|name| {
            let address = new_address();
            let config = Config {
                // Too long for the address of a Unix socket.
                dir: dir.path().join(name.repeat(40)),
                node: name.into(),
                release: "1".into(),
                keys: Some(dir.path().join(name)),
                redirect_listen: Some((address, PORT).into()),
                peer_listen: Some((address, 0).into()),
                publish_address: address.into(),
                publish_ports: vec![PortGrant {
                    ports: PUBLISHED..=PUBLISHED,
                    tenants: Some([TENANT.into(), "partner".into()].into()),
                }],
                memory_bytes: MEMORY_BYTES,
                connections_per_tenant: CONNECTIONS_MAX,
                exit_with_stdin: false,
            };
            issue(&authority, &config, name, SystemTime::now());
            Node::start(config).unwrap()
        });
        let cluster = Cluster { near, far, authority, _dir: dir };
        cluster.route(Protocol::Http, &[]);
        cluster
    }

    /// Replaces both routing tables with one that has a single service, whose instances are `ready`.
    pub(crate) fn route(&self, protocol: Protocol, ready: &[&Endpoint]) {
        let peers = [&self.near, &self.far].map(|node| {
            let address = node.client.status().unwrap().peer_address;
            (node.config.node.clone(), Peer { address, min_serial: 1, tenants: None })
        });
        let service = Service {
            tenant: TENANT.into(),
            run: None,
            name: "web".into(),
            virtual_ip: self.near.address,
            ports: vec![Port {
                name: "http".into(),
                other_names: Default::default(),
                port: PORT,
                protocol,
                publish: Some(PUBLISHED),
            }],
            ready: ready.iter().copied().cloned().collect(),
            fallback: Vec::new(),
            term: None,
            leader_restarts: 0,
        };
        let table = Table { peers: peers.into(), services: vec![service], instances: Vec::new() };
        self.far.client.set_table(table.clone()).unwrap();
        self.near.client.set_table(table).unwrap();
    }

    /// Makes the virtual IP address the name of one instance, as seen by `tenant`.
    pub(crate) fn route_direct(&self, tenant: &str, run: Option<u64>, endpoint: &Endpoint) {
        let virtual_ip = self.near.address;
        let endpoint = endpoint.clone();
        self.near.edit(|table| {
            table.services.clear();
            table.instances =
                vec![berth_proxy::Instance { tenant: tenant.into(), run, virtual_ip, endpoint }];
        });
    }
}

/// Gives the proxy with this configuration a certificate for the node `name`, with serial 1.
pub(crate) fn issue(authority: &Credentials, config: &Config, name: &str, issued: SystemTime) {
    let key = HostKey::create().unwrap();
    let keyring = authority.keyring();
    let identity = &Identity::Node(name.into());
    let request = CertificateRequest { identity, public_key: key.public_key(), claims: &[1], issued };
    let certificate = keyring.signer().unwrap().sign(&request).unwrap();
    let bundle = CredentialBundle { certificate, keyring: keyring.public(), signed_epoch: None };
    Credentials::install(config.keys.as_ref().unwrap(), &key, &bundle).unwrap();
}

pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) address: Ipv4Addr,
    pub(crate) running: tokio::task::JoinHandle<()>,
    runtime: Runtime,
}

impl Node {
    pub(crate) fn start(config: Config) -> Result<Node, berth_proxy::Error> {
        let runtime = runtime();
        let server = runtime
            .block_on(async { Server::start(config.clone(), |claims| Some(claims[0].into()), None) })?;
        let address = config.publish_address.to_string().parse().unwrap();
        Ok(Node {
            client: Client::new(&config.dir),
            config,
            address,
            running: runtime.spawn(server.run()),
            runtime,
        })
    }

    /// Starts a successor, and returns the predecessor.
    pub(crate) fn replace(&mut self) -> Node {
        std::mem::replace(self, Node::start(self.config.clone()).unwrap())
    }

    /// Blocks the proxy's threads during `work`. Like a partitioned node, it then neither answers nor refuses.
    pub(crate) fn frozen<T>(&self, work: impl FnOnce() -> T) -> T {
        // Occupy each worker with a task that blocks on a channel. Returning drops the senders, which frees
        // the workers.
        let mut releases = Vec::new();
        for _ in 0..WORKERS {
            let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
            let blocked = Arc::new(Barrier::new(2));
            let worker = Arc::clone(&blocked);
            self.runtime.spawn(async move { (worker.wait(), released.recv()) });
            blocked.wait();
            releases.push(release);
        }
        work()
    }

    /// Changes the routing table of this node only.
    pub(crate) fn edit(&self, change: impl FnOnce(&mut Table)) {
        let mut table = self.client.table().unwrap();
        change(&mut table);
        self.client.set_table(table).unwrap();
    }

    /// Waits until the proxy has reopened its published port. A closed socket can stay bound for a moment, because a program
    /// that another test is starting has a copy of it.
    pub(crate) fn wait_for_published_port(&self) {
        wait_until(|| self.client.status().unwrap().unavailable_ports.is_empty());
    }

    pub(crate) fn counters(&self) -> ServiceCounters {
        self.client.counters().unwrap().services.into_iter().find(|service| service.tenant == TENANT).unwrap()
    }

    /// Announces a new task of run 1 to the proxy, as the node's agent would.
    pub(crate) fn add_task(&self, tenant: &str) -> Task {
        let address = new_address();
        let task = Task {
            attempt: AttemptId(address.to_bits().into()),
            tenant: tenant.into(),
            run: 1,
            restarts: 0,
            health: berth_proxy::TaskHealth { is_ready: None, was_ready: true },
            address: Some(address),
            virtual_ip: Some(new_address()),
            ports: [("http".into(), PORT)].into(),
            proxy_protocol: Default::default(),
            context: Default::default(),
            api: None,
        };
        self.client.add_task(task.clone()).unwrap();
        task
    }

    /// Adds a task whose socket the test operates itself.
    pub(crate) fn listen(&self) -> (Endpoint, std::net::TcpListener) {
        self.listen_as(&self.add_task(TENANT))
    }

    fn listen_as(&self, task: &Task) -> (Endpoint, std::net::TcpListener) {
        let listener = std::net::TcpListener::bind((task.address.unwrap(), PORT)).unwrap();
        (Endpoint { attempt: task.attempt, node: self.config.node.clone() }, listener)
    }

    /// Adds a task that runs an echo server. The routing tables do not list it yet.
    pub(crate) fn serve(&self) -> App {
        self.serve_as(&self.add_task(TENANT))
    }

    pub(crate) fn serve_as(&self, task: &Task) -> App {
        let (endpoint, listener) = self.listen_as(task);
        listener.set_nonblocking(true).unwrap();
        let app = App { endpoint, client: self.client.clone(), requests: Arc::default(), runtime: runtime() };
        let requests = Arc::clone(&app.requests);
        app.runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                let requests = Arc::clone(&requests);
                let service = service_fn(move |request| {
                    requests.fetch_add(1, SeqCst);
                    echo(request)
                });
                Handle::current()
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        app
    }

    /// Connects to the service from the address of `task`, by which the proxy identifies its caller.
    pub(crate) fn connect(&self, task: &Task) -> Wire {
        Wire::open(task.address.unwrap(), (self.address, PORT).into())
    }

    pub(crate) fn connect_published(&self) -> Wire {
        Wire::open(Ipv4Addr::LOCALHOST, (self.address, PUBLISHED).into())
    }
}

/// An HTTP server that echoes bodies. Dropping it abandons the requests in progress.
pub(crate) struct App {
    pub(crate) endpoint: Endpoint,
    client: Client,
    requests: Arc<AtomicU64>,
    runtime: Runtime,
}

impl App {
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(SeqCst)
    }

    /// Stops the server as an agent does, and returns how many requests it received.
    pub(crate) fn drain_and_stop(self) -> u64 {
        wait_until(|| self.client.drain(self.endpoint.attempt).unwrap() == 0);
        drop(self.runtime);
        self.client.remove_task(self.endpoint.attempt).unwrap();
        self.requests.load(SeqCst)
    }
}

async fn echo(request: Request<Incoming>) -> io::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    // Keeps requests in progress at the moment of a drain.
    tokio::time::sleep(Duration::from_millis(3)).await;
    if head.uri == "/crash" { Err(io::Error::other("crash")) } else { Ok(Response::new(body.into())) }
}

/// One end of a TCP connection.
pub(crate) struct Wire(pub(crate) BufReader<TcpStream>);

impl Wire {
    pub(crate) fn open(from: Ipv4Addr, to: SocketAddr) -> Wire {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((from, 0)).into()).unwrap();
        // A rejection can overtake the return from `connect`. The first read or write then fails too.
        if let Err(error) = socket.connect(&to.into()) {
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
        Wire::new(socket)
    }

    pub(crate) fn accept(listener: &std::net::TcpListener) -> Wire {
        let listener = socket2::SockRef::from(listener);
        listener.set_read_timeout(Some(TIMEOUT)).unwrap();
        Wire::new(listener.accept().unwrap().0)
    }

    fn new(socket: Socket) -> Wire {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Wire(BufReader::new(socket.into()))
    }

    pub(crate) fn send(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    /// Reads lines until the text ends with `end`.
    #[track_caller]
    pub(crate) fn read_through(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            assert_ne!(self.0.read_line(&mut text).unwrap(), 0, "closed after {text:?}");
        }
        text
    }

    /// Reads the head of an HTTP message, and returns it in lowercase.
    #[track_caller]
    pub(crate) fn head(&mut self) -> String {
        self.read_through("\r\n\r\n").to_lowercase()
    }

    pub(crate) fn half_close(&self) {
        self.0.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    }

    /// Closes the connection with a TCP RST, which is the effect of a linger time of zero.
    pub(crate) fn reset(self) {
        socket2::SockRef::from(self.0.get_ref()).set_linger(Some(Duration::ZERO)).unwrap();
    }

    pub(crate) fn rest(&mut self) -> io::Result<String> {
        io::read_to_string(&mut self.0)
    }

    /// Checks that an [`App`] echoes `body`. Returns whether the connection stays open.
    #[track_caller]
    pub(crate) fn post(&mut self, body: &str) -> bool {
        self.send(&format!("POST / HTTP/1.1\r\nHost: web\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        let head = self.head();
        assert!(head.starts_with("http/1.1 200"), "{head}{:?}", self.rest());
        let mut echoed = vec![0; body.len()];
        self.0.read_exact(&mut echoed).unwrap();
        assert!(echoed == body.as_bytes());
        !head.contains("connection: close")
    }

    /// Sends a GET request, and returns whether the status is 200. A closed connection yields false.
    pub(crate) fn is_answered(&mut self) -> bool {
        let _ = self.0.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n");
        self.0.fill_buf().is_ok_and(|bytes| !bytes.is_empty()) && self.head().starts_with("http/1.1 200")
    }
}

/// POST requests of several sizes over keep-alive connections, from a task and through both published ports.
pub(crate) struct Load {
    is_done: Arc<AtomicBool>,
    clients: Vec<JoinHandle<u64>>,
}

impl Load {
    pub(crate) fn start(Cluster { near, far, .. }: &Cluster) -> Load {
        let from = near.add_task(TENANT).address.unwrap();
        let mut load = Load { is_done: Arc::default(), clients: Vec::new() };
        for to in [(near.address, PORT), (near.address, PUBLISHED), (far.address, PUBLISHED)] {
            for size in [0, 100, 200_000] {
                let is_done = Arc::clone(&load.is_done);
                load.clients.push(thread::spawn(move || {
                    let body = "x".repeat(size);
                    let mut wire = Wire::open(from, to.into());
                    let mut sent = 0;
                    while !is_done.load(SeqCst) {
                        if !wire.post(&body) {
                            wire = Wire::open(from, to.into());
                        }
                        sent += 1;
                    }
                    sent
                }));
            }
        }
        load
    }

    /// Checks that every request succeeded, and returns their number.
    pub(crate) fn finish(self) -> u64 {
        self.is_done.store(true, SeqCst);
        self.clients.into_iter().map(|client| client.join().unwrap()).sum()
    }
}
