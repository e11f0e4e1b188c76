//! Tests of capturing a container's output, in the sandbox and on the engine.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use berth_executors::docker::Config;
use berth_executors::executor::{AttemptResult, Launch};
use berth_executors::secrets::{self, Secrets};
use berth_shim::log::Stream;
use berth_types::assignment::Part;
use berth_types::reason::EndReason;

use super::Host;
use crate::fixture::{self, DockerFixture};
use crate::images::Logins;

/// Runs scripts whose `$LOGIN` is the secret `ann:secret`. No server takes part.
fn check_masking(
    fixture: &DockerFixture,
    script: impl Fn(&str) -> Launch,
    mut run: impl FnMut(&Launch) -> AttemptResult,
) {
    let mut run = |text: &str| {
        let mut launch = script(text);
        launch.params.secret_env.push(("LOGIN".to_owned(), vec![Part::Secret("right".to_owned())]));
        let end = run(&launch);
        let log = |stream| String::from_utf8(fixture.read_log(&launch, stream)).unwrap();
        (end, log(Stream::Stdout), log(Stream::Stderr))
    };

    // The engine splits a line after 16 KiB.
    let (end, stdout, stderr) =
        run(r#"printf '%16380s%s\nann' '' $LOGIN; echo 'ann%3Asecret' >&2; echo n=1 > $BERTH_OUTPUT"#);
    assert_eq!((stdout.trim_start(), stderr.as_str()), ("**********\nann", "************\n"));
    assert_eq!((end.reason, end.output.as_slice()), (EndReason::Succeeded, b"n=1\n".as_slice()));

    for text in ["echo a=$LOGIN > $BERTH_OUTPUT", "echo $LOGIN > /tmp/a; echo 'a</tmp/a' > $BERTH_OUTPUT"] {
        let (end, ..) = run(text);
        assert!(end.output.is_empty() && end.reason.text().contains("the value of a secret"), "{end:?}");
    }
}

#[test]
fn sandbox_keeps_secrets_out_of_the_log_and_the_outputs() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();
    check_masking(&host.docker, |text| host.script("base", text), |launch| agent.run(launch));
}

#[test]
fn engine_keeps_secrets_out_of_the_log_and_the_outputs() {
    let Some(fixture) = DockerFixture::new() else { return };
    let dir = fixture.path().join("secrets");
    let store = Secrets::new(dir.clone(), Some(Arc::new(Logins)));
    let mut agent = fixture::Agent::new(Config { secrets: store, ..fixture.config() });
    check_masking(&fixture, |text| fixture.script(text), |launch| agent.run_to_completion(launch));
    secrets::unmount(&dir);
}

#[test]
fn slow_engine_only_delays_the_end_of_the_log() {
    let Some(fixture) = DockerFixture::new() else { return };
    let socket = fixture.path().join("slow.sock");
    delay_logs(&socket, fixture.host.trim_start_matches("unix://").to_owned());
    let host = Some(format!("unix://{}", socket.display()));
    let mut agent = fixture::Agent::new(Config { host, ..fixture.config() });

    let launch = fixture.script("seq 1000");
    assert_eq!(agent.run_to_completion(&launch).log_lost, 0);
    assert!(fixture.read_log(&launch, Stream::Stdout).ends_with(b"\n1000\n"));
}

/// Serves an engine at `socket` that takes longer to find a log than it may take for other requests.
fn delay_logs(socket: &Path, engine: String) {
    const DELAY: Duration = Duration::from_secs(11);

    let relay = move |mut client: UnixStream, mut engine: UnixStream| -> io::Result<()> {
        let (mut responses, mut to_client) = (engine.try_clone()?, client.try_clone()?);
        thread::spawn(move || {
            io::copy(&mut responses, &mut to_client).and(to_client.shutdown(Shutdown::Both))
        });

        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = client.read(&mut buffer)? {
            if String::from_utf8_lossy(&buffer[..length]).contains("/logs?") {
                thread::sleep(DELAY);
            }
            engine.write_all(&buffer[..length])?;
        }
        engine.shutdown(Shutdown::Both)
    };

    let listener = UnixListener::bind(socket).unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let engine = UnixStream::connect(&engine).unwrap();
            thread::spawn(move || relay(client, engine));
        }
    });
}
