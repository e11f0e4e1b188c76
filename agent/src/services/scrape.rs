//! Collects an instance's metrics in the Prometheus text exposition format, version 0.0.4. The application's own
//! response is appended unparsed, which rules out OpenMetrics and the encoder of `prometheus-client`.

use std::fmt::Display;

use berth_proxy::{AttemptId, Counters};
use berth_types::time::Millis;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Response, StatusCode};
use tokio::time::timeout;

use super::checks::within;
use super::instance::{Error, Instance};

const RESPONSE_BYTES_MAX: usize = 2 << 20;
/// The time limit for each source. Clients fail over to another server after five seconds.
const TIMEOUT: Millis = Millis::from_secs(3);
const PREFIX: &str = "berth_instance_";

pub(super) async fn scrape(instance: &Instance, counters: impl Future<Output = Option<Counters>>) -> String {
    let application = async {
        let endpoint = instance.service.metrics.as_ref()?;
        Some(within(TIMEOUT, instance.get(&endpoint.port, &endpoint.path, None, read_text)).await)
    };
    let (usage, counters, reported, application) = tokio::join!(
        timeout(TIMEOUT.into(), instance.usage()),
        timeout(TIMEOUT.into(), counters),
        instance.reported_metrics(),
        application
    );

    let mut text = String::new();
    if let Ok(Some(used)) = usage {
        text += &format_metric("cpu_seconds_total", used.usage.cpu_us as f64 / 1e6);
        text += &format_metric("processes", used.usage.pids);
        text.extend(used.unreclaimable_memory.map(|bytes| format_metric("memory_bytes", bytes)));
    }

    if let Ok(Some(counters)) = counters
        && let Some(task) = counters.tasks.get(&AttemptId(instance.attempt.0))
    {
        text += &format_metric("open_connections", task.connections);
        text += &format_metric("connections_total", task.connections_total);
    }

    text += &format_reported(&reported);
    if let Some(response) = application {
        text += &format_metric("endpoint_up", u8::from(response.is_ok()));
        text += &response.unwrap_or_else(|cause| format!("# cannot scrape the application: {cause}"));
        text.push('\n');
    }
    text
}

async fn read_text(response: Response<Incoming>) -> Result<String, Error> {
    if response.status() != StatusCode::OK {
        return Err(Error::Unexpected(format!("it returned {}", response.status())));
    }

    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        // A frame of trailers has no data.
        let data = frame.map_err(Error::Body)?.into_data().unwrap_or_default();
        bytes.extend_from_slice(&data);
        if bytes.len() > RESPONSE_BYTES_MAX {
            return Err(Error::Unexpected("the response exceeds 2 MiB".to_owned()));
        }
    }
    String::from_utf8(bytes).map_err(|_| Error::Unexpected("the response is not UTF-8".to_owned()))
}

fn format_metric(name: &str, value: impl Display) -> String {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    format!("# TYPE {PREFIX}{name} {kind}\n{PREFIX}{name} {value}\n")
}

/// Formats the metrics from `BERTH_SOCK`, and counts those that Prometheus could not use.
fn format_reported(metrics: &[(String, f64)]) -> String {
    let is_name = |name: &str| {
        name.starts_with(|first: char| !first.is_ascii_digit())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
            && !name.starts_with(PREFIX)
    };

    let valid = metrics.iter().filter(|(name, value)| is_name(name) && value.is_finite());
    let lines: Vec<String> = valid.map(|(name, value)| format!("{name} {value}\n")).collect();
    let invalid_count = metrics.len() - lines.len();
    lines.concat() + &format_metric("invalid_metrics", invalid_count)
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use hyper::client::conn::http1;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn counts_reported_metrics_that_would_break_the_scrape() {
        let names = ["depth", "", "1st", "a b", "a{b}", "berth_instance_processes"];
        let mut metrics = names.map(|name| (name.to_owned(), 1.5)).to_vec();
        metrics.push(("text".to_owned(), f64::NAN));
        assert_eq!(format_reported(&metrics), format!("depth 1.5\n{}", format_metric("invalid_metrics", 6)));
    }

    /// Sends a request to an instance that answers with `response`, and reads the body.
    async fn fetch(response: &str) -> Option<String> {
        let (client, mut server) = tokio::io::duplex(1 << 20);
        let (mut sender, connection) = http1::handshake::<_, String>(TokioIo::new(client)).await.unwrap();
        let read = async move {
            let received = sender.send_request(Request::new(String::new())).await.ok()?;
            read_text(received).await.ok()
        };
        let answer = async move {
            server.read_u8().await.unwrap();
            server.write_all(response.as_bytes()).await.unwrap();
        };
        tokio::join!(read, connection, answer).0
    }

    #[test]
    fn hostile_responses_of_instances_are_safe() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let valid = [
            "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\ndepth 1\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nup 1\r\n0\r\n\r\n",
        ];
        berth_fuzz::check_parser(&valid, |response| runtime.block_on(fetch(response)).is_some());
    }
}
