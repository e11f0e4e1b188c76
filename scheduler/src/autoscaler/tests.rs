use ProviderAnswer::{Off, Taken};
use ProviderCall::{Add, Remove, Status};
use berth_types::time::Timestamp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

fn a_call(kind: ProviderCall, number: usize) -> Call {
    let shape = [("cpu".into(), 2000), ("gpu.a100".into(), 1000)].into();
    Call { provider: "cloud".into(), kind, machine: format!("p-{number}"), pool: "p".into(), shape }
}

async fn ask(section: String) -> Result<ProviderAnswer, String> {
    Provider::of(&section.parse().unwrap())?
        .ask(&a_call(Remove, 1), &HttpClient::default(), Timestamp(0))
        .await
}

#[tokio::test]
async fn only_a_command_that_succeeds_with_the_last_line_off_has_switched_something_off() {
    for (script, answer) in [
        ("true", Ok(Taken)),
        ("echo switching off", Ok(Taken)),
        ("seq 50000; seq 50000 >&2; echo off", Ok(Off)),
        ("echo off; exit 1", Err("exit status: 1")),
        ("echo $* $SHAPE_CPU $SHAPE_GPU_A100 $ZONE >&2; exit 3", Err("remove p-1 p 2 1 a (exit status: 3)")),
    ] {
        let section = format!("kind = 'command'\ncommand = ['sh', '-c', '{script}', 'sh']\nenv.ZONE = 'a'");
        assert_eq!(ask(section).await, answer.map_err(str::to_owned), "{script}");
    }
    assert!(ask("kind = 'command'\ncommand = 'a b'".into()).await.unwrap_err().contains("needs a list"));
}

#[tokio::test]
async fn a_webhook_gets_a_signed_call_and_must_say_off_itself() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, secret) = (listener.local_addr().unwrap(), "A".repeat(32));
    let section =
        format!("kind = 'webhook'\nurl = 'http://{address}/'\nprivate = true\nsecret = 'whsec_{secret}'");
    for (status, body, expected) in [(202, "", Some(Taken)), (200, "off\n", Some(Off)), (404, "off", None)] {
        let receiver = async {
            let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
            while !request.ends_with(b"}}") {
                assert!(stream.read_buf(&mut request).await.unwrap() > 0);
            }
            let reply = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(reply.as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };
        let (answer, request) = tokio::join!(ask(section.clone()), receiver);
        assert_eq!(answer.ok(), expected);
        for part in
            ["webhook-id: remove-p-1", "webhook-signature: v1,", r#"{"action":"remove","machine":"p-1""#]
        {
            assert!(request.contains(part), "{request}");
        }
    }
}

#[test]
fn a_machine_has_one_call_at_a_time_and_repeats_it_ever_more_slowly() {
    let (mut calls, start) = (Calls::default(), Instant::now());
    let mut made = Vec::new();
    for second in 0..50 {
        let now = start + Duration::from_secs(second);
        for call in calls.begin(vec![a_call(Add, 1)], now) {
            assert_eq!(calls.begin(vec![a_call(Remove, 1)], now), []);
            calls.end(&call, now);
            made.push(second);
        }
    }
    assert_eq!(made, [0, 1, 3, 7, 15, 30, 45]);
}

#[test]
fn many_starts_do_not_hold_up_the_question_about_a_lost_machine() {
    let due = (1..100).map(|number| a_call(Add, number)).chain([a_call(Status, 0)]);
    let begun = Calls::default().begin(due.collect(), Instant::now());
    assert_eq!(begun[calls::AT_ONCE..], [a_call(Status, 0)]);
}
