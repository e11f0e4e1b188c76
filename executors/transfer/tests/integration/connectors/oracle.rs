//! The Oracle connector's failures to connect, which need no server.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::thread;

use anyhow::Result;
use berth_test_support::free_port;

use crate::support::{PrivateCa, Workspace, exit};

/// Returns a port that answers the first request of one client with these bytes.
fn answer_once(answer: Vec<u8>) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        let _ = stream.read(&mut [0; 4096])?;
        stream.write_all(&answer)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        stream.read_to_end(&mut Vec::new())
    });
    Ok(port)
}

/// Returns the packet with which a listener refuses a connection.
fn refusal(code: u32) -> Result<Vec<u8>> {
    let text = format!("(DESCRIPTION=(ERR={code}))");
    let length = u8::try_from(text.len())?;

    // The 8-byte TNS header has the packet's length and the type 4, "refuse". Two reason bytes and the
    // two-byte length of the text follow, which makes 12 bytes before the text.
    Ok([&[0, length + 12, 0, 0, 4, 0, 0, 0, 0, 0, 0, length], text.as_bytes()].concat())
}

#[test]
fn failures_to_connect_name_a_remedy() -> Result<()> {
    let workspace = Workspace::new()?;
    let ca = PrivateCa::new()?.setting();
    let local = |port: u16| format!("127.0.0.1:{port}/sales");
    let web_server = || answer_once(b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec());

    // `code` and `text` are the expected exit code and a part of stderr. ORA-12514 means that the service is
    // unknown, which is the user's mistake. ORA-12516 means that no handler is free, which may pass.
    for (endpoint, settings, code, text) in [
        (local(free_port()), "", exit::UNAVAILABLE, "refused"),
        (local(answer_once(refusal(12514)?)?), "", exit::INVALID, "sales"),
        (local(answer_once(refusal(12516)?)?), "", exit::UNAVAILABLE, "12516"),
        (local(web_server()?), "", exit::UNAVAILABLE, "`endpoint`"),
        (local(web_server()?), ca.as_str(), exit::UNAVAILABLE, "`tls`"),
        (local(1), "tls=require\n", exit::INVALID, "tls=verify"),
        ("a..b:1521/sales".to_owned(), "", exit::INVALID, "HOST:PORT/SERVICE"),
        ("127.0.0.1:1521/a)(b".to_owned(), "", exit::INVALID, "HOST:PORT/SERVICE"),
    ] {
        workspace
            .connect("erp", &format!("kind=oracle\nendpoint={endpoint}\naccount=ann\n{settings}\nsecret"))?;
        workspace.run("from oracle://erp/sales.orders\nto $DIR/orders.csv\n")?.expect(code, text)?;
    }
    Ok(())
}
