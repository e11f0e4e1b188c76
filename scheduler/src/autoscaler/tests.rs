//! Tests of calls to providers, the commands or webhooks that add and remove the machines of a pool.
//!
//! `Accepted` only acknowledges a call. `Off` confirms that the machine no longer runs.

use ProviderCall::{Add, Remove, Status};
use ProviderResponse::{Accepted, Off};
use berth_types::time::Timestamp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

fn test_call(kind: ProviderCall, number: usize) -> Call {
    let shape = [("cpu".into(), 2000), ("gpu.a100".into(), 1000)].into();
    Call { provider: "cloud".into(), kind, instance: format!("p-{number}"), pool: "p".into(), shape }
}

/// Asks the provider that this TOML section defines to remove the instance `p-1`.
async fn invoke(section: String) -> Result<ProviderResponse, String> {
    Provider::from_section(&section.parse().unwrap())?
        .invoke(&test_call(Remove, 1), &HttpClient::default(), Timestamp(0))
        .await
        .map_err(|error| with_causes(&error))
}

#[tokio::test]
async fn command_reports_off_only_on_success_with_last_line_off() {
    for (script, response) in [
        ("true", Ok(Accepted)),
        ("echo switching off", Ok(Accepted)),
        ("seq 50000; seq 50000 >&2; echo off", Ok(Off)),
        ("echo off; exit 1", Err("exit status: 1")),
        ("echo $* $SHAPE_CPU $SHAPE_GPU_A100 $ZONE >&2; exit 3", Err("remove p-1 p 2 1 a (exit status: 3)")),
    ] {
        let section = format!("kind = 'command'\ncommand = ['sh', '-c', '{script}', 'sh']\nenv.ZONE = 'a'");
        assert_eq!(invoke(section).await, response.map_err(str::to_owned), "{script}");
    }
    assert!(invoke("kind = 'command'\ncommand = 'a b'".into()).await.unwrap_err().contains("must be a list"));
}

#[tokio::test]
async fn webhook_call_is_signed_and_must_report_off() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let secret = "A".repeat(32);
    let section =
        format!("kind = 'webhook'\nurl = 'http://{address}/'\nprivate = true\nsecret = 'whsec_{secret}'");

    for (status, body, expected) in [(202, "", Some(Accepted)), (200, "off\n", Some(Off)), (404, "off", None)]
    {
        let receiver = async {
            let mut stream = listener.accept().await.unwrap().0;
            let mut request = Vec::new();
            while !request.ends_with(b"}}") {
                assert!(stream.read_buf(&mut request).await.unwrap() > 0);
            }

            let reply = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(reply.as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };

        let (response, request) = tokio::join!(invoke(section.clone()), receiver);
        assert_eq!(response.ok(), expected);
        for part in
            ["webhook-id: remove-p-1", "webhook-signature: v1,", r#"{"action":"remove","instance":"p-1""#]
        {
            assert!(request.contains(part), "{request}");
        }
    }
}

/// The delay between calls doubles from 1 s up to a maximum of 15 s.
#[test]
fn instance_has_one_call_at_a_time_with_backoff() {
    let mut calls = Calls::default();
    let start = Instant::now();
    let mut attempts = Vec::new();
    for second in 0..50 {
        let now = start + Duration::from_secs(second);
        for call in calls.start(vec![test_call(Add, 1)], now) {
            assert_eq!(calls.start(vec![test_call(Remove, 1)], now), []);
            calls.finish(&call, now);
            attempts.push(second);
        }
    }
    assert_eq!(attempts, [0, 1, 3, 7, 15, 30, 45]);
}

/// Each kind of call has its own concurrency limit, so the status check starts although launches fill theirs.
#[test]
fn launches_do_not_delay_status_checks() {
    let due = (1..100).map(|number| test_call(Add, number)).chain([test_call(Status, 0)]);
    let started = Calls::default().start(due.collect(), Instant::now());
    assert_eq!(started[calls::CONCURRENCY..], [test_call(Status, 0)]);
}
