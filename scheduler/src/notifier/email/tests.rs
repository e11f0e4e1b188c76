//! The mail server is in this process.

use std::sync::Arc;

use berth_types::id::{ClusterId, RunId};
use berth_types::model::{Failing, News, Notice, NoticeState};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use lettre::transport::smtp::client::Certificate;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;
use crate::notifier::test_tls::{AUTHORITY, acceptor};

pub(super) fn authority() -> Certificate {
    Certificate::from_pem(AUTHORITY).unwrap()
}

/// Talks as a mail server does, until the client leaves or changes to TLS. Adds what the client says to `said`.
async fn talk<S: AsyncRead + AsyncWrite + Unpin>(stream: S, offers: &str, said: &mut String) -> S {
    let mut stream = BufReader::new(stream);
    loop {
        let begins = said.len();
        let ends = stream.read_line(said).await.unwrap() == 0;
        let command = said[begins..].trim_end().split([' ', ':']).next().unwrap_or_default().to_owned();
        let answer = match &*command {
            "EHLO" => format!("250-localhost\r\n250 {offers}"),
            "AUTH" => "235 welcome".to_owned(),
            "RCPT" if said.contains("<nobody@") => "550 no such user".to_owned(),
            "MAIL" | "RCPT" => "250 ok".to_owned(),
            "DATA" => {
                stream.write_all(b"354 go on\r\n").await.unwrap();
                while !said.ends_with("\r\n.\r\n") {
                    assert_ne!(stream.read_line(said).await.unwrap(), 0, "the message is whole");
                }
                "250 taken".to_owned()
            }
            "STARTTLS" => "220 go on".to_owned(),
            _ => "221 bye".to_owned(),
        };
        let ends = ends || ["STARTTLS", "QUIT"].contains(&&*command);
        // The client may be gone.
        let _ = stream.write_all(format!("{answer}\r\n").as_bytes()).await;
        if ends {
            return stream.into_inner();
        }
    }
}

/// Sends a message to a server at this address, in which `PORT` stands for its port. Returns what the client said.
async fn send(smtp: &str, to: &str, offers: &str) -> (Result<(), Error>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let smtp = smtp.replace("PORT", &listener.local_addr().unwrap().port().to_string());
    let section = format!(
        "kind = \"email\"\nsmtp = \"{smtp}\"\nfrom = \"Berth <berth@example.org>\"\nto = {to}\nprivate = true"
    );
    let mail = Email::read(&toml::from_str(&section).unwrap()).unwrap();
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut said = String::new();
        if smtp.starts_with("smtps") {
            let mut stream = acceptor().accept(stream).await.unwrap();
            stream.write_all(b"220 ready\r\n").await.unwrap();
            talk(stream, offers, &mut said).await;
            return said;
        }
        stream.write_all(b"220 ready\r\n").await.unwrap();
        let stream = talk(stream, offers, &mut said).await;
        if said.ends_with("STARTTLS\r\n") {
            talk(acceptor().accept(stream).await.unwrap(), "AUTH PLAIN", &mut said).await;
        }
        said
    };
    let (run, at) = (RunId(1), Timestamp(1_000));
    let reason = EndReason::StartFailed("no such file:\nété".into());
    let notice = Notice {
        channel: "ops-mail".into(),
        tenant: "acme".into(),
        job: "nightly".into(),
        news: News::Failed {
            run,
            reason,
            failing: Arc::new(Failing { since: at, first: run, runs: 1, newest: at }),
        },
        made: at,
        tries: 0,
        error: String::new(),
        state: NoticeState::Waiting { at },
    };
    let message =
        Message { id: "c-1-7".into(), cluster: ClusterId(1), notice: &notice, excerpt: None, page_url: None };
    tokio::join!(mail.send(&message), serve)
}

const OPS: &str = "[\"ops@example.org\", \"ann@example.org\"]";

#[tokio::test]
async fn a_relay_nearby_gets_a_message_that_programs_show_once() {
    let (sent, said) = send("smtp://127.0.0.1:PORT", OPS, "8BITMIME").await;
    sent.unwrap();
    for part in [
        "RCPT TO:<ops@example.org>\r\n",
        "RCPT TO:<ann@example.org>\r\n",
        "\r\nFrom: Berth <berth@example.org>\r\n",
        "\r\nMessage-ID: <c-1-7@example.org>\r\n",
        "\r\nDate: Thu, 01 Jan 1970 00:00:01 +0000\r\n",
        "\r\nAuto-Submitted: auto-generated\r\n",
        "\r\nSubject: acme/nightly has failed: ",
        "berth run retry ",
    ] {
        assert!(said.contains(part), "{part:?} in {said}");
    }
}

#[tokio::test]
async fn a_password_is_sent_only_to_a_server_that_encrypts_and_that_an_authority_vouches_for() {
    // `ann` and `a@b`.
    let plain = "AUTH PLAIN AGFubgBhQGI=";
    for smtp in ["smtps://ann:a%40b@localhost:PORT", "smtp://ann:a%40b@localhost:PORT"] {
        let (sent, said) =
            send(smtp, OPS, if smtp.starts_with("smtps") { "AUTH PLAIN" } else { "STARTTLS" }).await;
        sent.unwrap();
        assert!(said.contains(plain) && said.contains("berth run retry"), "{said}");
    }
    let (sent, said) = send("smtp://ann:a%40b@localhost:PORT", OPS, "AUTH PLAIN").await;
    assert!(matches!(sent, Err(Error::Plain)) && !said.contains("AUTH"), "{sent:?} {said}");
}

#[tokio::test]
async fn the_answer_of_the_server_says_why_a_message_was_not_taken() {
    let (sent, _) = send("smtp://127.0.0.1:PORT", "\"nobody@example.org\"", "8BITMIME").await;
    let error = sent.unwrap_err().to_string();
    assert_eq!(error, "the mail server did not take it: permanent error (550): no such user");
}

#[test]
fn what_is_wrong_with_a_channel_is_said_without_its_password() {
    for (section, part) in [
        ("", "needs a text `smtp`"),
        ("smtp = \"hidden\"", "no address such as smtps:"),
        ("smtp = \"https://hidden\"", "no address such as smtps:"),
        ("smtp = \"smtps://hidden@example.org\"", "write user:password@"),
        ("smtp = \"smtps://me:hidden@example.org\"", "needs a text `from`"),
        ("smtp = \"smtps://example.org\"\nfrom = \"hidden\"", "its `from`"),
        ("smtp = \"smtps://example.org\"\nfrom = \"a@example.org\"\nto = []", "its `to`"),
        ("smtp = \"smtps://example.org\"\nfrom = \"a@example.org\"\nto = \"hidden\"", "its `to`"),
        ("password = \"hidden\"", "no key `password`"),
    ] {
        let error = Email::read(&toml::from_str(section).unwrap()).unwrap_err();
        assert!(error.contains(part) && !error.contains("hidden"), "{section}: {error}");
    }
}
