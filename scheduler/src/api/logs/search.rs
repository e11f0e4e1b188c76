//! The `Search` service: searches the log store. Each query is restricted to the caller's scope.
//!
//! The store holds task output, events and audit records. The caller's *scope* is the set of tenants that it
//! may see, and is enforced by adding clauses to the query. A response has one page of matching lines
//! (*hits*), newest first, and a histogram and error groups over the matches. A search that runs out of time
//! returns what it has found, and explains in `partial` what may be missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::OnFailure;
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Kind, Source};
use berth_logstore::index::IndexRequest;
use berth_logstore::level::{self, Level};
use berth_logstore::line::{Field, LogLine};
use berth_logstore::query::Query;
use berth_logstore::results::{LineId, SearchResults};
use berth_logstore::search::{Context, Hits};
use berth_proto::time;
use berth_proto::v1::search_server::Search;
use berth_proto::v1::{self, ErrorCode};
use berth_types::time::Timestamp;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};

use crate::api::{Api, Subsystems, error_status, pagination};
use crate::auth::{Action, Resource, Scope};

/// Time limit that applies separately to the index lookup and to the scan of unindexed chunks. Clients time
/// out after five seconds.
const TIME_LIMIT: Duration = Duration::from_secs(1);
const CONTEXT_MAX: usize = 20;
/// Maximum number of lines per response.
const LINES_MAX: usize = 1_000;
/// Maximum number of bytes returned per line.
const TEXT_BYTES_MAX: usize = 2_000;
const GROUPS_MAX: usize = 50;

#[tonic::async_trait]
impl Search for Api {
    async fn find(&self, request: Request<v1::FindRequest>) -> Result<Response<v1::FindReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let Subsystems { log, task_logs, tasks, .. } = admitted.server;
        let query = Query::parse(&request.query, log.time().time.0);
        let mut query = query.map_err(|error| error_status(ErrorCode::Invalid, error.to_string()))?;

        // Searches run one at a time. They queue by top-level tenant, so that one tenant cannot starve the
        // others.
        let state = &log.latest().state;
        let caller = admitted.caller_scope().top().and_then(|tenant| state.tenant_named(tenant));
        let queue_key = caller.map(|tenant| state.index().quotas.top(tenant));

        // Restrict the query to what the caller may see.
        if *admitted.scope() != Scope::Everything {
            // Both ID and name must match. A name alone could match the logs of a deleted tenant that had the
            // same name, and an ID alone could match logs that were imported from another cluster.
            let ids = admitted.scope().names(state).filter_map(|name| state.tenant_id(name));
            let ids: Vec<String> = ids.map(|id| id.to_string()).collect();
            query.require(Field::TenantId, ids.iter().map(String::as_str));
            query.require(Field::Tenant, admitted.scope().names(state));
        }
        if !admitted.may(Action::Manage) {
            query.exclude(Field::Kind, Kind::Audit.as_str());
        }

        let first = match request.page_token.as_str() {
            "" => None,
            token => Some(LineId::parse(token).ok_or_else(pagination::invalid_token)?),
        };
        if let Some(first) = first {
            query.time_ms.end = query.time_ms.end.min(first.time_ms.saturating_add(1));
        }

        let context = CONTEXT_MAX.min(request.context as usize);
        let lines_per_hit = 2 * context + 1;
        let size = pagination::size(request.page_size).min(LINES_MAX / lines_per_hit);
        let options = RenderOptions {
            size,
            context,
            has_index: task_logs.searcher.has_binary(),
            lag_reason: task_logs.lag_reason(),
        };
        // One more hit is requested, because it becomes the token of the next page.
        let search_request =
            IndexRequest { query, results: SearchResults::new(size + 1, first), timeout: TIME_LIMIT };

        let searcher = Arc::clone(&task_logs.searcher);
        let (sender, found) = oneshot::channel();

        // Search in a separate task. This handler is polled only when one of its tenant's few threads is
        // free. If it acquired the index's lock itself, it could hold the lock while waiting for a thread,
        // and block all tenants.
        tasks.spawn_until_stop("search", OnFailure::Log, async move {
            let reply = searcher.find(queue_key, search_request, move |catalog, search_request, tally| {
                options.reply(catalog, &search_request.query, tally)
            });
            // A send error means that the client is gone.
            let _ = sender.send(reply.await);
        });

        let busy =
            || error_status(ErrorCode::Overloaded, "this server is busy with other searches; retry later");
        found.await.ok().flatten().map(Response::new).ok_or_else(busy)
    }
}

/// Options for rendering search results.
struct RenderOptions {
    size: usize,
    context: usize,
    has_index: bool,
    lag_reason: Option<&'static str>,
}

impl RenderOptions {
    fn reply(&self, catalog: &Catalog, query: &Query, tally: &SearchResults) -> v1::FindReply {
        let mut lines = Hits::new(catalog, query);
        let groups = tally.largest_groups().take(GROUPS_MAX).filter_map(|(_, group)| {
            let line = lines.read(group.newest)?;
            Some(v1::ErrorGroup {
                id: line.value(Field::Group)?.into(),
                pattern: level::pattern(&line.text),
                lines: group.lines,
                jobs: u32::try_from(group.jobs.len()).unwrap_or(u32::MAX),
                oldest_at: Some(time::timestamp(group.oldest_ms)),
                newest: Some(hit(group.newest, &line, query)),
            })
        });
        let groups = groups.collect();

        let bars = tally.buckets.iter().map(|(&from_ms, bar)| v1::HistogramBar {
            start_time: Some(time::timestamp(from_ms)),
            lines: bar.lines,
            errors: bar.errors,
        });

        let (hits, next) = self.hits(catalog, query, tally, &mut lines);
        v1::FindReply {
            hits,
            next_page_token: next.map(|id| id.to_string()).unwrap_or_default(),
            lines: tally.lines,
            histogram: bars.collect(),
            bucket: Some(time::duration(tally.bucket_ms)),
            groups,
            partial: self.partial(tally, &lines),
            terms: query.words().map(str::to_owned).collect(),
        }
    }

    /// Returns a page of hits and the first hit of the next page. The page ends early if loading the
    /// surrounding lines takes too long.
    fn hits(
        &self,
        catalog: &Catalog,
        query: &Query,
        tally: &SearchResults,
        lines: &mut Hits<'_>,
    ) -> (Vec<v1::Hit>, Option<LineId>) {
        let mut context = Context::new(catalog, self.context, TIME_LIMIT / 2);
        let mut hits = Vec::new();
        let mut seen = BTreeSet::new();

        for &id in tally.hits.iter().rev().take(self.size) {
            // A line is stored twice if the acknowledgment to its node was lost.
            let is_new = |line: &LogLine<'_>| {
                seen.insert((line.fragment.source.clone(), line.offset, line.text.to_string()))
            };
            let Some(line) = lines.read(id).filter(is_new) else { continue };

            let Some(around) = context.of(id.segment, &line) else { return (hits, Some(id)) };
            let [before, after] = around.map(|lines| lines.iter().map(|text| excerpt(text, query)).collect());
            hits.push(v1::Hit { before, after, ..hit(id, &line, query) });
        }

        (hits, tally.hits.iter().nth_back(self.size).copied())
    }

    /// Explains why lines may be missing from the results. Empty if they are complete.
    fn partial(&self, tally: &SearchResults, lines: &Hits<'_>) -> String {
        let mut reasons = Vec::new();
        if tally.has_unreadable || lines.has_unreadable() {
            let reason = "this server cannot read some of its stored logs, so lines may be missing; \
                          ask an operator to check the server's log";
            reasons.push(reason.to_owned());
        }

        if let Some(until_ms) = tally.incomplete_until_ms {
            reasons.push(self.explain_early_stop(Timestamp(until_ms)));
        } else if let Some(why) = self.lag_reason {
            reasons.push(format!("this server {why}, so lines may be missing"));
        }
        reasons.join("; also, ")
    }

    fn explain_early_stop(&self, until: Timestamp) -> String {
        let help = if self.has_index {
            "narrow the search with more words, `job:`, `since:` or `until:`"
        } else {
            "the server has no search index; install `berth-search` next to the server binary \
             (`cargo build --bin berth-search` with the same profile)"
        };
        format!(
            "the search stopped early, so lines from {} and earlier may be missing; {help}",
            until.rfc3339()
        )
    }
}

fn hit(id: LineId, line: &LogLine<'_>, query: &Query) -> v1::Hit {
    let kind = line.fragment.source.kind();
    let (hit_kind, stream) = match kind {
        Kind::Stdout => (v1::HitKind::Log, v1::LogStream::Stdout),
        Kind::Stderr => (v1::HitKind::Log, v1::LogStream::Stderr),
        Kind::Event => (v1::HitKind::Event, v1::LogStream::Unspecified),
        Kind::Error => (v1::HitKind::Error, v1::LogStream::Unspecified),
        Kind::Audit => (v1::HitKind::Audit, v1::LogStream::Unspecified),
    };
    let level = match line.level {
        Level::Debug => v1::LogLevel::Debug,
        Level::Info => v1::LogLevel::Info,
        Level::Warn => v1::LogLevel::Warn,
        Level::Error => v1::LogLevel::Error,
    };

    let Source { job, run, task, index, attempt, node, .. } = line.fragment.source.clone();
    v1::Hit {
        id: id.to_string(),
        time: Some(time::timestamp(id.time_ms)),
        kind: hit_kind.into(),
        level: level.into(),
        tenant: line.tenant.to_owned(),
        job,
        run,
        task,
        index,
        attempt,
        node,
        stream: stream.into(),
        offset: if kind.stream().is_some() { line.offset } else { 0 },
        text: excerpt(&line.text, query),
        before: Vec::new(),
        after: Vec::new(),
    }
}

/// Truncates a long line to the part around the first matching query word.
fn excerpt(text: &str, query: &Query) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }

    let folded = text.to_ascii_lowercase();
    let found = query.words().find_map(|word| folded.find(word)).unwrap_or(0);
    let start = text.floor_char_boundary(found.saturating_sub(TEXT_BYTES_MAX / 4));
    let end = text.floor_char_boundary(start + TEXT_BYTES_MAX);

    let dots = |is_cut: bool| if is_cut { "..." } else { "" };
    format!("{}{}{}", dots(start > 0), &text[start..end], dots(end < text.len()))
}
