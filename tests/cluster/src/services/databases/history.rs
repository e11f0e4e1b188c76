//! What the clients of PostgreSQL (`clients.py`) have observed. They all share one clock.
//!
//! Each line has the fields of a `Response` in order, with the timeline in hexadecimal and `-` for no row.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Result, bail};

/// A response from a server that was not in recovery.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) client: String,
    /// The name that the client connected to.
    pub(super) host: String,
    /// Seconds since the Unix epoch.
    pub(super) sent: f64,
    pub(super) received: f64,
    pub(super) server: String,
    /// Each promotion starts a higher timeline.
    pub(super) timeline: u32,
    /// The ID of the row whose commit this acknowledges.
    pub(super) row: Option<String>,
}

pub(super) struct History(Vec<Response>);

impl History {
    pub(super) fn read(path: &Path) -> Result<History> {
        History::parse(&fs::read_to_string(path)?)
    }

    fn parse(text: &str) -> Result<History> {
        let parse_line = |line: &str| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let [client, host, sent, received, server, timeline, row] = fields[..] else {
                bail!("invalid line: {line}")
            };
            Ok(Response {
                client: client.to_owned(),
                host: host.to_owned(),
                sent: sent.parse()?,
                received: received.parse()?,
                server: server.to_owned(),
                timeline: u32::from_str_radix(timeline, 16)?,
                row: (row != "-").then(|| row.to_owned()),
            })
        };
        text.split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .map(parse_line)
            .collect::<Result<_>>()
            .map(History)
    }

    pub(super) fn commits(&self) -> impl Iterator<Item = &Response> {
        self.0.iter().filter(|response| response.row.is_some())
    }

    /// The first response on each timeline.
    pub(super) fn promotions(&self) -> Vec<&Response> {
        let mut first = BTreeMap::new();
        for response in &self.0 {
            first.entry(response.timeline).or_insert(response);
        }
        first.into_values().collect()
    }

    /// The responses that prove that there were two primaries.
    pub(super) fn conflicts(&self) -> Vec<&Response> {
        let promotions = self.promotions();

        // Either two servers answered on the same timeline, or an old timeline answered a request that was
        // sent after a newer one had been seen.
        let conflicts = |response: &&Response| {
            promotions.iter().any(|first| {
                (first.timeline == response.timeline && first.server != response.server)
                    || (first.timeline > response.timeline && first.received < response.sent)
            })
        };
        self.0.iter().filter(conflicts).collect()
    }

    /// The longest time between two commits through `host`, or through any name, among those that end after `start`.
    pub(super) fn longest_pause(&self, host: Option<&str>, start: f64) -> f64 {
        let commits = self.commits().filter(|commit| host.is_none_or(|host| commit.host == host));
        let mut times: Vec<f64> = commits.map(|commit| commit.received).collect();
        times.sort_by(f64::total_cmp);
        times.windows(2).filter(|pair| pair[1] > start).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
    }
}

#[test]
fn detects_two_primaries() {
    // `db-0` answers on timeline 1 at time 2, and `db-1` on timeline 2 at time 5. Each case adds a third
    // response, as `SENT RECEIVED SERVER TIMELINE`.
    let conflicts = |last: &str| {
        History::parse(&format!("c h 1 2 db-0 1 -\nc h 4 5 db-1 2 -\nc h {last} -\n"))
            .unwrap()
            .conflicts()
            .len()
    };
    assert_eq!(conflicts("3 6 db-0 1"), 0, "a delayed response");
    assert_eq!(conflicts("6 7 db-0 1"), 1, "a deposed primary");
    assert_eq!(conflicts("6 7 db-2 2"), 1, "two promotions");
}
