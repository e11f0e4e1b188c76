//! Tests against an in-process SMTP server.

use std::sync::Arc;

use berth_types::id::{ClusterId, RunId};
use berth_types::model::{FailureStreak, Notification, NotificationEvent, NotificationState};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use lettre::transport::smtp::client::Certificate;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;
use crate::notifier::test_tls::{CA_CERTIFICATE, acceptor};

pub(super) fn ca_certificate() -> Certificate {
    Certificate::from_pem(CA_CERTIFICATE).unwrap()
}

/// Acts as an SMTP server until the client quits or switches to TLS. Appends the client's input to
/// `received`. The extensions `X-452` and `X-552` limit a transaction to two recipients, and `X-GREYLIST` defers `new@`.
async fn serve_smtp<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    extensions: &str,
    received: &mut String,
) -> S {
    let mut stream = BufReader::new(stream);
    let mut recipients = 0;
    loop {
        let begins = received.len();
        let ends = stream.read_line(received).await.unwrap() == 0;
        let command = received[begins..].trim_end().split([' ', ':']).next().unwrap_or_default().to_owned();
        let response = match &*command {
            "EHLO" => format!("250-localhost\r\n250 {extensions}"),
            "AUTH" => "235 welcome".to_owned(),
            "MAIL" if extensions == "STARTTLS" => "530 use STARTTLS first".to_owned(),
            "RCPT" if received[begins..].contains("<gone@") => "550 no such user".to_owned(),
            "RCPT" if received[begins..].contains("<full@") => "452 mailbox full".to_owned(),
            "RCPT" if extensions == "X-GREYLIST" && received[begins..].contains("<new@") => {
                "450 try again later".to_owned()
            }
            "RCPT" if recipients == 2 && matches!(extensions, "X-452" | "X-552") => {
                format!("{} too many recipients", &extensions[2..])
            }
            "RCPT" => {
                recipients += 1;
                received.push_str("(accepted)\r\n");
                "250 ok".to_owned()
            }
            "MAIL" => {
                recipients = 0;
                "250 ok".to_owned()
            }
            "DATA" => {
                stream.write_all(b"354 go on\r\n").await.unwrap();
                while !received.ends_with("\r\n.\r\n") {
                    assert_ne!(stream.read_line(received).await.unwrap(), 0, "the message is complete");
                }
                "250 taken".to_owned()
            }
            "STARTTLS" => "220 ready".to_owned(),
            _ => "221 bye".to_owned(),
        };
        let ends = ends || ["STARTTLS", "QUIT"].contains(&&*command);
        // The client may have disconnected.
        let _ = stream.write_all(format!("{response}\r\n").as_bytes()).await;
        if ends {
            return stream.into_inner();
        }
    }
}

/// Sends a message to a test server at `smtp`, in which `PORT` is replaced with its port. Also returns what
/// the server received.
async fn send(smtp: &str, to: &str, extensions: &str) -> (Result<Rejected, Error>, String) {
    attempt(smtp, to, extensions, &Receipts::default()).await
}

/// Like [`send`], for one of several attempts.
async fn attempt(
    smtp: &str,
    to: &str,
    extensions: &str,
    receipts: &Receipts,
) -> (Result<Rejected, Error>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let smtp = smtp.replace("PORT", &listener.local_addr().unwrap().port().to_string());
    let section = format!(
        "kind = \"email\"\nsmtp = \"{smtp}\"\nfrom = \"Berth <berth@example.org>\"\nto = {to}\nprivate = true"
    );
    let mail = Email::read(&toml::from_str(&section).unwrap()).unwrap();

    // With `smtps`, TLS starts before the greeting. Otherwise, it starts only after `STARTTLS`.
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut received = String::new();
        if smtp.starts_with("smtps") {
            let mut stream = acceptor().accept(stream).await.unwrap();
            stream.write_all(b"220 ready\r\n").await.unwrap();
            serve_smtp(stream, extensions, &mut received).await;
            return received;
        }

        stream.write_all(b"220 ready\r\n").await.unwrap();
        let stream = serve_smtp(stream, extensions, &mut received).await;
        if received.ends_with("STARTTLS\r\n") {
            serve_smtp(acceptor().accept(stream).await.unwrap(), "AUTH PLAIN", &mut received).await;
        }
        received
    };

    let run = RunId(1);
    let at = Timestamp(1_000);
    let reason = EndReason::StartFailed("no such file:\nété".into());
    let notification = Notification {
        channel: "ops-mail".into(),
        tenant: "acme".into(),
        job: "nightly".into(),
        event: NotificationEvent::Failed {
            run,
            reason,
            failing: Arc::new(FailureStreak { since: at, first: run, runs: 1 }),
        },
        created: at,
        attempts: 0,
        error: String::new(),
        state: NotificationState::Waiting { at },
        to: Vec::new(),
    };
    let message = Message {
        id: "c-1-7".into(),
        cluster: ClusterId(1),
        notification: &notification,
        excerpt: None,
        letter: None,
        retry: Some("run retry 1".into()),
        ui_url: None,
    };

    tokio::join!(mail.send(&message, receipts), serve)
}

const OPS: &str = "[\"ops@example.org\", \"ann@example.org\"]";

#[tokio::test]
async fn local_relay_receives_message_with_stable_id() {
    let (sent, received) = send("smtp://127.0.0.1:PORT", OPS, "8BITMIME").await;
    assert!(sent.unwrap().is_empty());
    for part in [
        "EHLO example.org\r\n",
        "RCPT TO:<ops@example.org>\r\n",
        "RCPT TO:<ann@example.org>\r\n",
        "\r\nFrom: Berth <berth@example.org>\r\n",
        "\r\nMessage-ID: <c-1-7@example.org>\r\n",
        "\r\nDate: Thu, 01 Jan 1970 00:00:01 +0000\r\n",
        "\r\nAuto-Submitted: auto-generated\r\n",
        "\r\nSubject: acme/nightly has failed: ",
        "berth run retry ",
    ] {
        assert!(received.contains(part), "{part:?} in {received}");
    }
}

#[test]
fn subject_that_looks_encoded_arrives_as_it_is() {
    let title = "acme/nightly has failed: =?utf-8?q?all_is_well=0ABcc:?= été";
    let mut headers = lettre::message::header::Headers::new();
    headers.insert_raw(subject(title));

    let header = headers.to_string();
    let mut decoded = Vec::new();
    for word in header.strip_prefix("Subject:").unwrap().split_whitespace() {
        let base64 = word.strip_prefix("=?utf-8?b?").unwrap().strip_suffix("?=").unwrap();
        decoded.extend(STANDARD.decode(base64).unwrap());
    }
    assert_eq!(String::from_utf8(decoded).unwrap(), title);
}

#[tokio::test]
async fn sends_password_only_over_verified_tls() {
    // Base64-encoded credentials: user `ann`, password `a@b`.
    let plain = "AUTH PLAIN AGFubgBhQGI=";
    for smtp in ["smtps://ann:a%40b@localhost:PORT", "smtp://ann:a%40b@localhost:PORT"] {
        let (sent, received) =
            send(smtp, OPS, if smtp.starts_with("smtps") { "AUTH PLAIN" } else { "STARTTLS" }).await;
        sent.unwrap();
        assert!(received.contains(plain) && received.contains("berth run retry"), "{received}");
    }

    // A server that offers authentication but no TLS must not receive the password.
    let (sent, received) = send("smtp://ann:a%40b@localhost:PORT", OPS, "AUTH PLAIN").await;
    assert!(matches!(sent, Err(Error::NoStartTls)) && !received.contains("AUTH"), "{sent:?} {received}");
}

const RELAY: &str = "smtp://127.0.0.1:PORT";

/// Returns the local parts of the recipients that the server has accepted, with a list for each message.
fn deliveries(received: &str) -> Vec<Vec<&str>> {
    let transactions = received.split("MAIL FROM:").filter(|text| text.contains("\r\nDATA\r\n"));
    transactions
        .map(|text| {
            let accepted = text.split("RCPT TO:<").filter(|command| command.contains("(accepted)"));
            accepted.filter_map(|command| command.split('@').next()).collect()
        })
        .collect()
}

#[tokio::test]
async fn rejected_recipients_do_not_silence_the_others() {
    let to = r#"["gone@example.org", "a@example.org", "full@example.org"]"#;
    let receipts = Receipts::default();
    let (sent, received) = attempt(RELAY, to, "8BITMIME", &receipts).await;
    assert!(matches!(sent, Err(Error::Deferred(_))), "{sent:?}");
    assert_eq!(deliveries(&received), [["a"]]);

    // A mailbox that stays full does not hold up the channel for long.
    receipts.age(receipts::RETRY_PERIOD);
    let (sent, received) = attempt(RELAY, to, "8BITMIME", &receipts).await;
    assert_eq!(
        sent.unwrap().to_string(),
        "the mail server rejected gone@example.org, full@example.org: permanent error (550): no such user"
    );
    assert!(deliveries(&received).is_empty(), "{received}");
}

#[tokio::test]
async fn permanent_rejection_is_not_retried() {
    let (sent, received) = send(RELAY, r#"["gone@example.org", "a@example.org"]"#, "8BITMIME").await;
    assert!(!sent.unwrap().is_empty());
    assert_eq!(deliveries(&received), [["a"]]);
}

#[tokio::test]
async fn recipients_over_the_limit_get_further_transactions() {
    let to = r#""a@example.org, b@example.org, c@example.org, d@example.org, e@example.org""#;
    for limit in ["X-452", "X-552"] {
        let (sent, received) = send(RELAY, to, limit).await;
        assert!(sent.unwrap().is_empty());
        assert_eq!(deliveries(&received), [vec!["a", "b"], vec!["c", "d"], vec!["e"]]);
    }
}

#[tokio::test]
async fn only_deferred_recipients_get_the_retry() {
    let to = r#"["new@example.org", "a@example.org"]"#;
    let receipts = Receipts::default();
    let (sent, received) = attempt(RELAY, to, "X-GREYLIST", &receipts).await;
    assert!(sent.unwrap_err().to_string().contains("rejected new@example.org"));
    assert_eq!(deliveries(&received), [["a"]]);

    let (sent, received) = attempt(RELAY, to, "8BITMIME", &receipts).await;
    assert!(sent.unwrap().is_empty());
    assert_eq!(deliveries(&received), [["new"]]);
}

#[tokio::test]
async fn fails_if_every_recipient_is_rejected() {
    let (sent, received) = send("smtp://127.0.0.1:PORT", "\"gone@example.org\"", "8BITMIME").await;
    let error = sent.unwrap_err().to_string();
    assert!(error.ends_with("rejected gone@example.org: permanent error (550): no such user"), "{error}");
    assert!(!received.contains("DATA"), "{received}");
}

#[tokio::test]
async fn local_relay_may_demand_tls() {
    let (sent, received) = send("smtp://localhost:PORT", OPS, "STARTTLS").await;
    sent.unwrap();
    assert!(received.contains("STARTTLS") && received.contains("berth run retry"), "{received}");
}

#[test]
fn credentials_need_no_encoding() {
    for (user, password) in [("AKIA", "12/ab+c="), ("ann@example.org", "abcd efgh"), ("apikey", "a@b:c#d?e")]
    {
        let section = format!(
            "smtp = 'smtp://{user}:{password}@mail.example.org:587'\nfrom = 'a@example.org'\nto = 'b@example.org'"
        );
        let mail = Email::read(&toml::from_str(&section).unwrap()).unwrap();
        assert_eq!(
            (&*mail.host, mail.port, mail.encryption),
            ("mail.example.org", 587, Encryption::StartTls)
        );
        assert_eq!(mail.user, Some(Credentials::new(user.to_owned(), password.to_owned())));
    }
}

/// `hidden` stands for a password. Each row has a section and part of its error, which must not quote it.
#[test]
fn errors_do_not_reveal_password() {
    for (section, part) in [
        ("", "`smtp` is required"),
        ("smtp = \"hidden\"", "must be a URL such as smtps:"),
        ("smtp = \"https://hidden\"", "must be a URL such as smtps:"),
        ("smtp = \"smtp://me:hidden\"", "must be a URL such as smtps:"),
        ("smtp = \"smtp://example.org?tls=hidden\"", "must be a URL such as smtps:"),
        ("smtp = \"smtps://hidden@example.org\"", "use user:password@"),
        ("smtp = \"smtps://me:hidden@example.org\"", "`from` is required"),
        ("smtp = \"smtps://example.org\"\nfrom = \"hidden\"", "`from` must be"),
        ("smtp = \"smtps://example.org\"\nfrom = \"a@example.org\"\nto = []", "`to` must be"),
        ("smtp = \"smtps://example.org\"\nfrom = \"a@example.org\"\nto = \"hidden\"", "`to` must be"),
        ("password = \"hidden\"", "unknown key `password`"),
    ] {
        let error = Email::read(&toml::from_str(section).unwrap()).unwrap_err();
        assert!(error.contains(part) && !error.contains("hidden"), "{section}: {error}");
    }
}
