//! One HTTP suite (RFC 9110 and 9112), whose assertions must hold without a proxy, through one and through two, on both
//! kinds of ports.
//!
//! Each test plays both client and server on raw TCP connections (`Wire`). `head()` reads a message head in
//! lowercase, `read_through(end)` reads up to and including `end`, and `rest()` reads until EOF. Dropping a
//! `Wire` closes it normally, whereas `reset()` sends a TCP RST.

use std::io::{ErrorKind, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::thread;

use berth_proxy::Protocol::{Http, Tcp};

use crate::harness::{Cluster, PUBLISHED, Wire, new_address, wait_until};

const GET: &str = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
const CHUNKED_POST: &str = "POST / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\n\r\n";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n";
const TOO_LARGE: &str = "HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 3\r\n\r\nno\n";

/// A way from a client to a server.
struct Path {
    entry: SocketAddr,
    listener: TcpListener,
}

impl Path {
    /// Sends a request on a new connection, and returns the client's end and the server's.
    fn open(&self, request: &str) -> (Wire, Wire) {
        let mut client = Wire::open(Ipv4Addr::LOCALHOST, self.entry);
        client.send(request);
        (client, Wire::accept(&self.listener))
    }
}

/// Each path runs on a thread with its name, which a failure prints.
fn on_every_path(case: impl Fn(&Path) + Sync) {
    let run = |name: String, path: Path| {
        thread::scope(|scope| {
            thread::Builder::new().name(name).spawn_scoped(scope, || case(&path)).unwrap();
        });
    };
    let listener = TcpListener::bind((new_address(), 0)).unwrap();
    run("direct".into(), Path { entry: listener.local_addr().unwrap(), listener });
    let cluster = Cluster::start();
    for protocol in [Http, Tcp] {
        for node in [&cluster.near, &cluster.far] {
            let (endpoint, listener) = node.listen();
            cluster.route(protocol, &[&endpoint]);
            run(
                format!("{protocol:?} to {}", endpoint.node),
                Path { entry: (cluster.near.address, PUBLISHED).into(), listener },
            );
            wait_until(|| node.client.drain(endpoint.attempt).unwrap() == 0);
        }
    }
}

#[test]
fn heads_keep_their_spelling_duplicates_and_reason_phrase() {
    let fields = format!("ETag: \"é\"\r\n{}", "set-COOKIE: a\r\nSet-Cookie: b\r\n".repeat(60));
    on_every_path(|path| {
        let request = format!("PURGE //a/../%2f?b=%20& HTTP/1.1\r\nhost: Web:1\r\n{fields}");
        let (mut client, mut server) = path.open(&format!("{request}\r\n"));
        assert!(server.read_through("\r\n\r\n").starts_with(&request));
        let response = format!("HTTP/1.1 299 Quite Fine\r\n{fields}Content-Length: 3\r\n\r\nok\n");
        server.send(&response);
        assert_eq!(client.read_through("ok\n"), response);
    });
}

#[test]
fn responses_without_a_body_end_after_their_head() {
    for (method, response) in [
        ("HEAD", "200 OK\r\nContent-Length: 9"),
        ("HEAD", "200 OK"),
        ("GET", "200 OK\r\nContent-Length: 0"),
        ("GET", "204 No Content"),
        ("GET", "304 Not Modified\r\nETag: \"a\""),
    ] {
        on_every_path(|path| {
            let (mut client, mut server) = path.open(&GET.replace("GET", method));
            server.head();
            let response = format!("HTTP/1.1 {response}\r\n\r\n");
            server.send(&response);
            assert_eq!(client.read_through("\r\n\r\n"), response);
            client.half_close();
            drop(server);
            assert_eq!(client.rest().unwrap(), "");
        });
    }
}

#[test]
fn curl_tells_complete_responses_from_truncated_ones() {
    if !berth_test_support::require(Command::new("curl").arg("--version").output().is_ok(), "curl") {
        return;
    }

    // Columns: the rest of the response, whether the server ends with a reset, and whether curl must succeed.
    let cases = [
        ("Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n0\r\n\r\n", false, true),
        ("Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n", false, false),
        ("Transfer-Encoding: chunked\r\n\r\n9\r\nhalf", false, false),
        ("Content-Length: 4\r\n\r\nhalf", true, true),
        ("Content-Length: 9\r\n\r\nhalf", false, false),
        ("Content-Length: 9\r\n\r\nhalf", true, false),
        // Without a length or chunks, only a normal close marks the body as complete.
        ("\r\nhalf", false, true),
        ("\r\nhalf", true, false),
    ];

    on_every_path(|path| {
        for options in [&["--http1.0"][..], &["--http1.0", "-HConnection: keep-alive"], &["--http1.1"]] {
            for (rest, resets, is_complete) in cases {
                let mut curl = Command::new("curl");
                curl.args(["-s", "--noproxy", "*"]).args(options).arg(format!("http://{}/", path.entry));
                let curl = curl.stdout(Stdio::piped()).spawn().unwrap();

                let mut server = Wire::accept(&path.listener);
                server.head();
                server.send(&format!("HTTP/1.1 200 OK\r\nConnection: close\r\n{rest}"));
                if resets {
                    server.reset();
                } else {
                    drop(server);
                }

                let output = curl.wait_with_output().unwrap();
                assert_eq!(output.status.success(), is_complete, "{options:?} {rest:?} {resets}");
                assert_eq!(output.stdout, b"half", "{options:?} {rest:?} {resets}");
            }
        }
    });
}

#[test]
fn a_reset_during_a_response_stays_a_reset() {
    on_every_path(|path| {
        let (mut client, mut server) = path.open(GET);
        server.head();
        server.send(CHUNKED);
        client.head();
        server.reset();
        assert_eq!(client.rest().unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_response_survives_the_upload_that_it_rejects() {
    // 20 MiB exceed the socket buffers, so the client is still sending when the server answers.
    let body = vec![0; 20 << 20];
    on_every_path(|path| {
        // Closing with unread data causes a reset, which races with the response. Hence the repetitions.
        for _ in 0..20 {
            let (mut client, mut server) =
                path.open(&format!("POST / HTTP/1.1\r\nHost: web\r\nContent-Length: {}\r\n\r\n", body.len()));
            thread::scope(|scope| {
                scope.spawn(move || {
                    server.head();
                    std::io::BufRead::fill_buf(&mut server.0).unwrap();
                    server.send(TOO_LARGE);
                });
                let _ = client.0.get_mut().write_all(&body);
            });
            let response = client.read_through("no\n");
            assert!(
                response.starts_with("HTTP/1.1 413") && response.contains("Connection: close"),
                "{response}"
            );
        }
    });
}

#[test]
fn the_server_decides_whether_an_upload_continues() {
    let request = "PUT / HTTP/1.1\r\nHost: web\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n";
    on_every_path(|path| {
        let (mut client, mut server) = path.open(request);
        assert!(server.head().contains("expect: 100-continue"));
        server.send(TOO_LARGE);
        assert!(client.head().starts_with("http/1.1 413"));
        // A client sends its body anyway if the server ignores the expectation.
        for continues in [true, false] {
            let (mut client, mut server) = path.open(request);
            server.head();
            if continues {
                server.send("HTTP/1.1 100 Continue\r\n\r\n");
                assert!(client.head().starts_with("http/1.1 100"));
            }
            client.send("up\n");
            assert_eq!(server.read_through("\n"), "up\n");
        }
    });
}

#[test]
fn bodies_stream_in_both_directions_and_truncation_shows() {
    on_every_path(|path| {
        let (mut client, mut server) = path.open(CHUNKED_POST);
        server.head();
        server.send(CHUNKED);
        for _ in 0..2 {
            client.send("4\r\nping\r\n");
            server.read_through("ping\r\n");
            server.send("4\r\npong\r\n");
            client.read_through("pong\r\n");
        }
        drop(server);
        assert_eq!(client.rest().unwrap(), "", "there must be no last chunk");
    });
}

#[test]
fn a_truncated_request_is_never_completed() {
    on_every_path(|path| {
        for head in [CHUNKED_POST, "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 99\r\n\r\n"] {
            for leave in [drop, Wire::reset] {
                let (client, mut server) = path.open(&format!("{head}4\r\nhalf\r\n"));
                server.read_through("half\r\n");
                leave(client);
                let rest = server.rest().map_err(|error| error.kind());
                assert!(matches!(rest.as_deref(), Ok("") | Err(ErrorKind::ConnectionReset)), "{rest:?}");
            }
        }
    });
}

#[test]
fn trailers_pass_in_both_directions() {
    let body = "2\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n";
    let rest = format!("Trailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
    on_every_path(|path| {
        let (mut client, mut server) =
            path.open(&format!("POST / HTTP/1.1\r\nHost: web\r\nConnection: TE\r\nTE: trailers\r\n{rest}"));
        assert!(server.head().contains("te: trailers"));
        assert_eq!(server.read_through("\r\n\r\n"), body);
        server.send(&format!("HTTP/1.1 200 OK\r\n{rest}"));
        client.head();
        assert_eq!(client.read_through("\r\n\r\n"), body);
    });
}

#[test]
fn a_half_close_reaches_the_server_which_can_still_answer() {
    on_every_path(|path| {
        for (head, body) in [(GET, ""), (CHUNKED_POST, "2\r\nup\r\n0\r\n\r\n")] {
            let (mut client, mut server) = path.open(&format!("{head}{body}"));
            client.half_close();
            server.head();
            assert_eq!(server.rest().unwrap(), body);
            server.send(OK);
            drop(server);
            assert_eq!(client.rest().unwrap(), OK);
        }
    });
}

#[test]
fn the_server_notices_a_client_that_leaves() {
    on_every_path(|path| {
        for response in ["", CHUNKED] {
            for leave in [drop, Wire::reset] {
                let (mut client, mut server) = path.open(GET);
                server.head();
                if !response.is_empty() {
                    server.send(response);
                    client.head();
                }
                leave(client);

                // `WouldBlock` is the read timeout, which would mean that the connection is still open.
                assert_ne!(server.rest().map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
            }
        }
    });
}

#[test]
fn upgrades_pass_early_bytes_half_closes_and_resets() {
    let fields = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
    on_every_path(|path| {
        let upgrade = || {
            let (mut client, mut server) =
                path.open(&format!("GET / HTTP/1.1\r\nHost: web\r\n{fields}\r\nearly\n"));
            assert!(server.read_through("\r\n\r\n").contains(fields));
            let response = format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\nhello\n");
            server.send(&response);
            assert_eq!(client.read_through("hello\n"), response);
            assert_eq!(server.read_through("\n"), "early\n");
            (client, server)
        };

        let (mut client, mut server) = upgrade();
        client.half_close();
        assert_eq!(server.rest().unwrap(), "");
        server.send("bye");
        drop(server);
        assert_eq!(client.rest().unwrap(), "bye");

        let (mut client, server) = upgrade();
        server.reset();
        assert_eq!(client.rest().unwrap_err().kind(), ErrorKind::ConnectionReset);

        let (client, mut server) = upgrade();
        client.reset();
        assert_eq!(server.rest().unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}
