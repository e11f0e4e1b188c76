//! `berth search`

use berth_client::api::{FindReply, FindRequest};
use berth_types::time::Timestamp;
use clap::Args;

use crate::args::timestamp::PastTimestampArg;
use crate::commands::runs::run::parse_count;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view::search as view;

#[derive(Debug, Args)]
pub(crate) struct Search {
    /// Search terms, all of which must match. Enclose the whole query in single quotes
    ///
    ///   timeout   conn*   "connection reset"   word, prefix or phrase (case-insensitive)
    ///   -retry   timeout OR refused            exclude a word; match either word
    ///   since:2h   until:2026-12-01T02:00Z     time range; UTC unless a zone is given
    ///   level:error,warn                       also info and debug
    ///   kind:log                               also event, error and audit
    ///   job:etl-*                              also tenant, run, task, index, attempt, node, stream and group
    #[arg(verbatim_doc_comment)]
    query: Vec<String>,
    /// Only search lines since this timestamp (local time), or within this duration (e.g. 2h)
    #[arg(long, value_name = "TIME")]
    since: Option<PastTimestampArg>,
    /// Group and count similar errors instead of showing lines
    #[arg(long, conflicts_with = "around")]
    groups: bool,
    /// Show N lines of context around each match
    #[arg(short = 'C', long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=20))]
    around: u32,
    /// Show at most the N most recent matches
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = parse_count)]
    limit: usize,
    /// Only search this tenant's lines
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
}

impl Search {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let found = self.find(session).await?;
        let text = || {
            if self.groups { view::groups(&found.groups) } else { view::hits(&found.hits, self.around > 0) }
        };
        let exit = session.output.data(text, || json::render(&found))?;

        if !session.output.is_json() {
            for line in view::summary(&found, &self.query.join(" "), !self.groups) {
                session.output.info(&line);
            }
        }
        if !found.partial.is_empty() {
            session.output.warn(&found.partial);
        }
        Ok(exit)
    }

    /// Runs the search, fetching further pages until `--limit` hits are found. Returns them as a single
    /// response.
    async fn find(&self, session: &Session) -> Result<FindReply, Failure> {
        let client = session.client()?;

        let errors = if self.groups { "level:error " } else { "" };
        let since =
            self.since.map(|since| format!("since:{} ", Timestamp(since.0).rfc3339())).unwrap_or_default();
        let request = |shown: usize, page_token: &str| FindRequest {
            query: format!("{errors}{since}{}", self.query.join(" ")),
            tenant: self.tenant.clone().unwrap_or_default(),
            context: self.around,
            page_size: u32::try_from(self.limit - shown).unwrap_or(u32::MAX),
            page_token: page_token.to_owned(),
        };

        let mut found = client.search(request(0, "")).await?;
        while found.hits.len() < self.limit && !found.next_page_token.is_empty() {
            let next = client.search(request(found.hits.len(), &found.next_page_token)).await?;
            found.hits.extend(next.hits);
            found.next_page_token = next.next_page_token;
            if found.partial.is_empty() {
                found.partial = next.partial;
            }
        }
        Ok(found)
    }
}
