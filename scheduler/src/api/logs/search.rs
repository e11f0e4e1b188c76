//! The `Search` service: searches the log store. Each query is restricted to the caller's scope.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::{Kind, Source};
use berth_logstore::index::Question;
use berth_logstore::level;
use berth_logstore::line::{Field, Line};
use berth_logstore::query::Query;
use berth_logstore::search::{Context, Hits};
use berth_logstore::tally::{LineId, Tally};
use berth_proto::v1::search_server::Search;
use berth_proto::v1::{self, ErrorCode};
use berth_types::time::Timestamp;
use tonic::{Request, Response, Status};

use crate::api::{Api, Parts, invalid, pagination, unknown};
use crate::auth::{Action, Resource, Scope};

/// The time for the index, and again for the chunks that it lacks. A client gives up after five seconds.
const PATIENCE: Duration = Duration::from_secs(1);
const CONTEXT_MAX: usize = 20;
/// The most lines in an answer, and the most bytes of each.
const LINES_MAX: usize = 1_000;
const TEXT_BYTES_MAX: usize = 2_000;
const GROUPS_MAX: usize = 50;

#[tonic::async_trait]
impl Search for Api {
    async fn find(&self, request: Request<v1::FindRequest>) -> Result<Response<v1::FindReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let Parts { log, task_logs, .. } = admitted.behind;
        let query = Query::parse(&request.query, log.time().time.0);
        let mut query = query.map_err(|error| unknown(ErrorCode::Invalid, error.to_string()))?;
        let lane = admitted.scope().top().unwrap_or_default();
        if *admitted.scope() != Scope::Everything {
            query.require(Field::Tenant, admitted.scope().names());
        }
        if !admitted.may(Action::Manage) {
            query.exclude(Field::Kind, Kind::Audit.word());
        }
        let first = match request.page_token.as_str() {
            "" => None,
            token => Some(
                LineId::parse(token).ok_or_else(|| invalid("page_token", "comes from the page before"))?,
            ),
        };
        if let Some(first) = first {
            query.time_ms.end = query.time_ms.end.min(first.time_ms.saturating_add(1));
        }
        let context = CONTEXT_MAX.min(request.context as usize);
        let size = pagination::size(request.page_size).min(LINES_MAX / (2 * context + 1));
        let shape = Shape {
            size,
            context,
            has_index: task_logs.searcher.has_program(),
            why_behind: task_logs.why_behind(),
        };
        let question = Question { query, tally: Tally::new(size + 1, first), patience: PATIENCE };
        let found = task_logs.searcher.find(lane, question, move |catalog, question, tally| {
            shape.reply(catalog, &question.query, tally)
        });
        let busy = || unknown(ErrorCode::Overloaded, "other searches keep this server busy; try again");
        found.await.map(Response::new).ok_or_else(busy)
    }
}

/// How a reply shows a tally.
struct Shape {
    size: usize,
    context: usize,
    has_index: bool,
    why_behind: Option<&'static str>,
}

impl Shape {
    fn reply(&self, catalog: &Catalog, query: &Query, tally: &Tally) -> v1::FindReply {
        let mut lines = Hits::new(catalog, query);
        let groups = tally.largest_groups().take(GROUPS_MAX).filter_map(|(_, group)| {
            let line = lines.read(group.newest)?;
            Some(v1::ErrorGroup {
                id: line.value(Field::Group)?.into(),
                pattern: level::pattern(&line.text),
                lines: group.lines,
                jobs: u32::try_from(group.jobs.len()).unwrap_or(u32::MAX),
                oldest_ms: group.oldest_ms,
                newest: Some(hit(group.newest, &line, query)),
            })
        });
        let bars = tally.bars.iter().map(|(&from_ms, bar)| v1::HistogramBar {
            from_ms,
            lines: bar.lines,
            errors: bar.errors,
        });
        let (hits, next) = self.hits(catalog, query, tally);
        v1::FindReply {
            hits,
            next_page_token: next.map(|id| id.to_string()).unwrap_or_default(),
            lines: tally.lines,
            histogram: bars.collect(),
            bar_ms: tally.bar_ms,
            groups: groups.collect(),
            partial: self.partial(tally),
            words: query.words().map(str::to_owned).collect(),
        }
    }

    /// The hits of a page, and the first one of the next page. A page ends early if its context takes too long.
    fn hits(&self, catalog: &Catalog, query: &Query, tally: &Tally) -> (Vec<v1::Hit>, Option<LineId>) {
        let mut lines = Hits::new(catalog, query);
        let mut context = Context::new(catalog, self.context, PATIENCE / 2);
        let (mut hits, mut seen) = (Vec::new(), BTreeSet::new());
        for &id in tally.hits.iter().rev().take(self.size) {
            // A line is stored twice if the answer to its node was lost.
            let is_new = |line: &Line<'_>| {
                seen.insert((line.piece.source.clone(), line.offset, line.text.to_string()))
            };
            let Some(line) = lines.read(id).filter(is_new) else { continue };
            let Some(around) = context.of(id.pack, &line) else { return (hits, Some(id)) };
            let [before, after] = around.map(|lines| lines.iter().map(|text| excerpt(text, query)).collect());
            hits.push(v1::Hit { before, after, ..hit(id, &line, query) });
        }
        (hits, tally.hits.iter().nth_back(self.size).copied())
    }

    fn partial(&self, tally: &Tally) -> String {
        let Some(until) = tally.unseen_until_ms.map(Timestamp) else {
            return self
                .why_behind
                .map(|why| format!("this server {why}, so lines may be missing"))
                .unwrap_or_default();
        };
        let help = match self.has_index {
            true => "narrow it with more words, `job:`, `since:` or `until:`",
            false => {
                "the server has no index: put the program `berth-search` beside it (`cargo build -p berth-search` with the same profile)"
            }
        };
        format!("the search stopped early, so lines of {} and before may be missing; {help}", until.rfc3339())
    }
}

fn hit(id: LineId, line: &Line<'_>, query: &Query) -> v1::Hit {
    let kind = line.piece.source.kind();
    let Source { job, run, task, index, attempt, node, .. } = line.piece.source.clone();
    v1::Hit {
        id: id.to_string(),
        time_ms: id.time_ms,
        kind: kind.word().to_owned(),
        level: line.level.word().to_owned(),
        tenant: line.tenant.to_owned(),
        job,
        run,
        task,
        index,
        attempt,
        node,
        stream: kind.stream().unwrap_or_default().to_owned(),
        offset: kind.stream().map_or(0, |_| line.offset),
        text: excerpt(&line.text, query),
        before: Vec::new(),
        after: Vec::new(),
    }
}

/// Of a long line, the part around a word of the query.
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
