//! A service for the tests of health checks and metrics. It fails every kind of check while `sick` exists in its
//! working directory, and leaks memory once `leak` does.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;
use std::{env, thread};

const LEAK_BYTES: usize = 24 << 20;

fn main() -> io::Result<()> {
    // Fill the page cache, which must not count as a leak.
    File::create("sparse")?.set_len(LEAK_BYTES as u64)?;
    io::copy(&mut File::open("sparse")?, &mut io::sink())?;
    let server = listen("BERTH_PORT_HTTP")?;
    thread::spawn(move || server.incoming().flatten().for_each(|stream| drop(respond(stream))));
    notify("READY=1")?;
    notify(r#"{"metrics": {"orders_accepted_by_the_shop_total": 7}}"#)?;

    // While sick, close the TCP port and stop the watchdog messages. `respond` fails the HTTP check.
    let mut port = None;
    let mut leaked = Vec::new();
    loop {
        if is_sick() {
            port = None;
        } else if port.is_none() {
            port = Some(listen("BERTH_PORT_TCP")?);
        }
        if let Some(port) = &port {
            port.set_nonblocking(true)?;
            let _ = port.accept();
        }
        if !is_sick() && env::var("WATCHDOG_USEC").is_ok() {
            let _ = notify("WATCHDOG=1");
        }
        if Path::new("leak").exists() {
            leaked.resize(LEAK_BYTES, 1_u8);
        }
        thread::sleep(Duration::from_millis(50));
    }
}

fn is_sick() -> bool {
    Path::new("sick").exists()
}

fn listen(variable: &str) -> io::Result<TcpListener> {
    TcpListener::bind(format!("0.0.0.0:{}", env::var(variable).unwrap()))
}

/// Sends a message in the protocol of `sd_notify(3)`.
fn notify(message: &str) -> io::Result<usize> {
    UnixDatagram::unbound()?.send_to(message.as_bytes(), env::var("NOTIFY_SOCKET").unwrap())
}

fn respond(mut stream: TcpStream) -> io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: String = lines.take_while(|line| !line.is_empty()).collect();
    match head.split(' ').nth(1) {
        _ if is_sick() => write!(stream, "HTTP/1.0 503 Sick\r\n\r\n"),
        Some("/metrics") => {
            let key = env::var("KEY").unwrap_or_default();
            write!(stream, "HTTP/1.0 200 OK\r\n\r\npages_total{{key=\"{key}\",tenant=\"other\"}} 5")
        }
        Some("/redirect") => write!(stream, "HTTP/1.0 302 Found\r\nLocation: /metrics\r\n\r\n"),
        Some("/endless") => {
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n")?;
            io::copy(&mut io::repeat(b'#'), &mut stream).map(drop)
        }
        _ => write!(stream, "HTTP/1.0 404 Not Found\r\n\r\n"),
    }
}
