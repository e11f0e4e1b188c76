//! Renders the results of `berth search`: the matching lines (hits), groups of errors that share a pattern,
//! and a summary with a histogram of the matches over time.

use berth_client::api::{ErrorGroup, FindReply, Hit, LogStream};
use berth_client::time;
use berth_spec::escape;
use berth_types::name::pluralize;

use crate::output::table::Table;
use crate::output::{labels, units};

const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// Maximum histogram width, in characters.
const WIDTH_MAX: u64 = 60;

/// Renders search hits oldest first, so that the newest stays on screen.
pub(crate) fn hits(hits: &[Hit], with_context: bool) -> String {
    let marked = |mark: char, text: &String| format!("  {mark} {}\n", escape(text));
    let show = |hit: &Hit| {
        if !with_context {
            return format!("{} | {}\n", source(hit), escape(&hit.text));
        }

        let before: String = hit.before.iter().map(|text| marked(' ', text)).collect();
        let after: String = hit.after.iter().map(|text| marked(' ', text)).collect();
        format!("{}\n{before}{}{after}", source(hit), marked('>', &hit.text))
    };
    hits.iter().rev().map(show).collect()
}

pub(crate) fn groups(groups: &[ErrorGroup]) -> String {
    let now = units::now_ms();
    let mut table = Table::new(["COUNT", "JOBS", "FIRST", "LAST", "GROUP", "ERROR"]).right([0, 1]);
    for group in groups {
        let newest_ms = group.newest.as_ref().map_or(0, |hit| time::timestamp_ms(hit.time));
        let first = units::relative(now, time::timestamp_ms(group.oldest_at));
        let last = units::relative(now, newest_ms);
        table.row([
            group.lines.to_string(),
            group.jobs.to_string(),
            first,
            last,
            group.id.clone(),
            escape(&group.pattern).to_string(),
        ]);
    }
    if groups.is_empty() { String::new() } else { table.render() }
}

/// Renders a summary of the search: a histogram over time, the match count, and a hint on how to see more.
pub(crate) fn summary(found: &FindReply, query: &str, shows_hits: bool) -> Vec<String> {
    if found.lines == 0 {
        return explain_no_matches(found, query);
    }

    let at_least = if found.partial.is_empty() { "" } else { "at least " };
    let mut count = format!("{at_least}{}", pluralize(found.lines, "line"));
    if !shows_hits {
        count += "; run `berth search group:GROUP` to see the lines of one group";
    } else if !found.next_page_token.is_empty() {
        count += &format!("; showing the newest {} (use --limit to see more)", found.hits.len());
    }
    histogram(found).into_iter().chain([count]).collect()
}

/// Says that nothing matched, and what in the query may be the cause.
fn explain_no_matches(found: &FindReply, query: &str) -> Vec<String> {
    let excluded = excluded_terms(query);
    let result = if !found.partial.is_empty() {
        "no matches in the part that was searched"
    } else if excluded.is_empty() {
        "no matches; terms match whole words, so use `word*` to match a prefix"
    } else {
        "no matches"
    };

    let mut lines = vec![result.to_owned()];
    for term in excluded {
        let term = escape(term);
        lines.push(format!(
            "`-{term}` excludes the lines that match `{term}`; to search for a term that starts with `-`, \
             put it in double quotes, and the query in single quotes for the shell: '\"code -9\"'"
        ));
    }
    lines
}

/// Returns the terms that a query negates, without their `-`. A client may be built without the servers' parser, so a
/// test compares the two.
fn excluded_terms(query: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let parts = query.split(|ch: char| {
        is_quoted ^= ch == '"';
        ch.is_whitespace() && !is_quoted
    });

    // `--force` is searched for, and mere punctuation is ignored.
    let terms = parts.filter_map(|part| part.strip_prefix('-'));
    terms.filter(|term| !term.starts_with('-') && term.contains(char::is_alphanumeric)).collect()
}

/// Describes where a hit came from, such as `2026-03-01T10:00:00Z acme/orders 3kd9a0 load[3] node-a`.
fn source(hit: &Hit) -> String {
    let job = if hit.job.is_empty() { hit.tenant.clone() } else { format!("{}/{}", hit.tenant, hit.job) };
    let task = labels::task(&hit.task, hit.index.unwrap_or(0), "", hit.index.is_some());
    let attempt = if hit.attempt > 1 { format!("attempt {}", hit.attempt) } else { String::new() };
    let kind =
        if hit.stream() == LogStream::Unspecified { format!("({})", hit.kind()) } else { String::new() };

    let parts = [
        &units::timestamp(time::timestamp_ms(hit.time)),
        &job,
        labels::short_id(&hit.run),
        &task,
        &attempt,
        &hit.node,
        &kind,
    ];
    escape(&parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")).to_string()
}

/// A one-line histogram between the first and last timestamps, or `None` if there is only one bucket.
fn histogram(found: &FindReply) -> Option<String> {
    let [first, .., last] = &found.histogram[..] else { return None };
    let from = time::timestamp_ms(first.start_time);
    let until = time::timestamp_ms(last.start_time) + time::duration_ms(found.bucket);

    // The server counts matches in buckets of equal duration. A column covers `step` milliseconds: the fewest
    // whole buckets with which the histogram fits. For example, 150 buckets become 50 columns of 3.
    let bucket_ms = time::duration_ms(found.bucket).max(1);
    let step = bucket_ms * (until - from).div_ceil(bucket_ms * WIDTH_MAX);
    let lines_of = |column| {
        found
            .histogram
            .iter()
            .filter(|bar| (time::timestamp_ms(bar.start_time) - from) / step == column)
            .map(|bar| bar.lines)
            .sum()
    };
    let columns: Vec<u64> = (0..(until - from).div_ceil(step)).map(lines_of).collect();

    // Heights are rounded up, so that a column with any match is visible.
    let peak = columns.iter().copied().max()?.max(1);
    let bars: String =
        columns.iter().map(|lines| BARS[usize::try_from((lines * 8).div_ceil(peak)).unwrap_or(0)]).collect();
    Some(format!("{} {bars} {}", units::timestamp(from), units::timestamp(until)))
}

#[cfg(test)]
mod tests {
    use berth_client::api::HistogramBar;

    use super::*;

    #[test]
    fn histogram_shows_small_counts_and_empty_buckets() {
        let bars = [(0, 800), (1, 400), (3, 1)].map(|(second, lines)| HistogramBar {
            start_time: Some(time::timestamp(second * 1000)),
            lines,
            errors: 0,
        });
        let found =
            FindReply { histogram: bars.into(), bucket: Some(time::duration(1000)), ..FindReply::default() };
        assert!(histogram(&found).unwrap().contains(" █▄ ▁ "));
    }

    #[test]
    fn empty_result_names_the_exclusions() {
        let explain = |query: &str| summary(&FindReply::default(), query, true).join("\n");

        let text = explain("exited with code -9");
        assert!(
            text.contains("`-9` excludes the lines that match `9`") && !text.contains("prefix"),
            "{text}"
        );
        assert!(text.contains(r#"'"code -9"'"#), "{text}");

        let text = explain("\"exited with code -9\"");
        assert!(text.contains("prefix") && !text.contains("excludes"), "{text}");
    }

    #[cfg(feature = "daemons")]
    #[test]
    fn finds_the_same_exclusions_as_the_servers() {
        let parts = ["a", "-9", "--force", "-", "->", "a-b", "\"a -9\"", "-\"a b\"", "-job:etl-*", "-conn*"];
        for first in parts {
            for second in parts {
                let text = format!("word {first} {second}");
                let query = berth_logstore::query::Query::parse(&text, 0).unwrap();
                let negated = query.clauses.iter().filter(|clause| clause.is_negated).count();
                assert_eq!(excluded_terms(&text).len(), negated, "{text}");
            }
        }
    }

    #[test]
    fn escapes_terminal_control_sequences() {
        let hostile = "\x1b]0;title\x07".to_owned();
        let hit =
            [Hit { text: hostile.clone(), node: hostile.clone(), before: vec![hostile], ..Hit::default() }];
        assert!(!(hits(&hit, true) + &hits(&hit, false)).contains('\x1b'));
    }
}
