//! Renders a diagnostic for the terminal: message, location, underlined source excerpt, notes and help.
//!
//! The layout follows rustc's: `^^^` marks the primary span, and `---` the related ones. Three units are
//! involved. Spans count characters, a long line is cut between grapheme clusters, and underlines are aligned
//! in terminal columns, of which a wide or escaped character takes several.

use std::fmt::Write;
use std::ops::Range;

use berth_transfer_spec::azure;
use unicode_segmentation::UnicodeSegmentation;
use unicode_width::UnicodeWidthStr;

use crate::code::Severity;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{escape, push_escaped};
use crate::syntax::source::{Source, Span};
use crate::width::{cluster_columns, truncate};

/// Maximum width of an excerpt, in terminal columns.
const EXCERPT_MAX: usize = 110;
/// Context shown before the span when a long line is truncated, in columns.
const EXCERPT_BEFORE: usize = 40;
/// Number of characters scanned on each side of the span. This bounds the work for a multi-megabyte line with
/// many diagnostics.
const EXCERPT_CHARACTERS_MAX: usize = 10 * EXCERPT_MAX;

const RED: &str = "\x1b[1;31m";
const YELLOW: &str = "\x1b[1;33m";
const BLUE: &str = "\x1b[1;34m";
const GREEN: &str = "\x1b[1;32m";
const BOLD: &str = "\x1b[1m";
const RESET: &str = "\x1b[0m";

/// A span to underline.
struct Mark<'d> {
    span: Span,
    label: &'d str,
    primary: bool,
}

impl Diagnostic {
    /// Renders the diagnostic with its source excerpt. `color` enables ANSI colors.
    pub fn render(&self, source: &Source, color: bool) -> String {
        let paint = |style: &str, text: &str| {
            if color { format!("{style}{text}{RESET}") } else { text.to_owned() }
        };
        let severity_style = match self.severity {
            Severity::Error => RED,
            Severity::Warning => YELLOW,
        };

        let head = paint(severity_style, &format!("{}[{}]", self.severity.as_str(), self.code));
        let mut text = format!("{head}: {}\n", paint(BOLD, &escape(&self.message)));

        let marks = self.marks(source);
        let width = marks.last().map_or(1, |mark| mark.span.line.to_string().len());
        let location = format!("{}:{}:{}", escape(source.name()), self.span.line, self.span.column);
        push_line(&mut text, &format!("{:width$}{} {location}", "", paint(BLUE, "-->")));
        let bar = paint(BLUE, "|");
        if !marks.is_empty() {
            push_line(&mut text, &format!("{:width$} {bar}", ""));
        }

        let mut last_shown: Option<u32> = None;
        for mark in &marks {
            let line = mark.span.line;
            let excerpt = self.excerpt(source, mark.span);
            if last_shown != Some(line) {
                if last_shown.is_some_and(|last| line > last + 1) {
                    push_line(&mut text, &paint(BLUE, "..."));
                }
                let number = paint(BLUE, &format!("{line:>width$}"));
                push_line(&mut text, &format!("{number} {bar} {}", excerpt.text));
            }
            last_shown = Some(line);

            let sign = if mark.primary { "^" } else { "-" };
            let style = if mark.primary { severity_style } else { BLUE };
            let underline = format!("{} {}", sign.repeat(excerpt.length), escape(mark.label));
            let underline = paint(style, underline.trim_end());
            push_line(
                &mut text,
                &format!("{:width$} {bar} {:before$}{underline}", "", "", before = excerpt.before),
            );
        }

        for why in &self.why {
            push_line(&mut text, &format!("{:width$} {} {}", "", paint(BLUE, "="), escape(why)));
        }
        if let Some(help) = &self.help {
            push_line(&mut text, &format!("{}: {}", paint(GREEN, "help"), escape(help)));
        }
        text
    }

    /// Returns the spans to underline, in source order. If a related span equals the primary span, it is not
    /// underlined again, but its label is used.
    fn marks<'d>(&'d self, source: &Source) -> Vec<Mark<'d>> {
        let own = self.related.iter().find(|related| related.span == self.span);
        let mut marks =
            vec![Mark { span: self.span, label: own.map_or("", |own| &own.label), primary: true }];
        for related in self.related.iter().filter(|related| related.span != self.span) {
            marks.push(Mark { span: related.span, label: &related.label, primary: false });
        }

        marks.retain(|mark| source.line(mark.span.line).is_some_and(|line| !line.is_empty()));
        marks.sort_by_key(|mark| mark.span);
        marks
    }

    /// Returns the part of a line to show for a span, with secrets masked.
    fn excerpt(&self, source: &Source, span: Span) -> Excerpt {
        let line = source.line(span.line).unwrap_or("");
        let start = usize::try_from(span.column.saturating_sub(1)).unwrap_or(0);
        let length = usize::try_from(span.length.max(1)).unwrap_or(1);

        // Spans are measured in characters, but the excerpt must consist of whole grapheme clusters, so track
        // the character range of each cluster.
        let skipped = start.saturating_sub(EXCERPT_CHARACTERS_MAX);
        let rest = skip_characters(line, skipped);
        let window = &rest[..rest.len() - skip_characters(rest, 2 * EXCERPT_CHARACTERS_MAX).len()];
        let window = &azure::redact(window);

        let clusters = grapheme_clusters(window, skipped);

        // If the line is too long to show whole, start shortly before the span.
        let is_too_long = truncate(window, EXCERPT_MAX).len() < line.len();
        let first = if is_too_long { context_start(&clusters, start) } else { 0 };

        let mut excerpt = Excerpt { text: String::new(), before: 0, length: 0 };
        let mut columns = 0;
        if skipped + first > 0 {
            excerpt.text.push('…');
            columns = 1;
        }

        // Masking and escaping change the width of the text, so measure the underline on what is appended.
        for (characters, cluster) in &clusters[first..] {
            if characters.contains(&start) {
                excerpt.before = columns;
            }
            if columns >= EXCERPT_MAX || cluster_columns(cluster) > EXCERPT_MAX {
                excerpt.text.push('…');
                break;
            }

            let length_before = excerpt.text.len();
            for (at, c) in characters.clone().zip(cluster.chars()) {
                let is_hidden = self.hidden.iter().any(|hidden| span_contains(*hidden, span.line, at));
                push_escaped(&mut excerpt.text, if is_hidden { '*' } else { c });
            }
            let added = excerpt.text[length_before..].width();
            columns += added;
            if characters.start < start + length && start < characters.end {
                excerpt.length += added;
            }
        }

        // A span beyond the end of the line is marked just after its last character.
        if line.chars().count() <= start {
            excerpt.before = columns;
        }
        excerpt.length = excerpt.length.max(1);
        excerpt
    }
}

/// A source line as displayed. `before` is the offset of the underline and `length` is its width, both in
/// terminal columns.
struct Excerpt {
    text: String,
    before: usize,
    length: usize,
}

/// Splits `text`, which starts at character `offset` of its line, into clusters with their ranges of characters.
fn grapheme_clusters(text: &str, offset: usize) -> Vec<(Range<usize>, &str)> {
    let mut clusters = Vec::new();
    let mut start = offset;
    for cluster in text.graphemes(true) {
        let end = start + cluster.chars().count();
        clusters.push((start..end, cluster));
        start = end;
    }
    clusters
}

/// Returns the index of the first cluster that is at most [`EXCERPT_BEFORE`] columns before character `span_start`.
fn context_start(clusters: &[(Range<usize>, &str)], span_start: usize) -> usize {
    let before_span = clusters.partition_point(|(characters, _)| characters.end <= span_start);

    let mut columns = 0;
    for (index, (_, cluster)) in clusters[..before_span].iter().enumerate().rev() {
        columns += cluster_columns(cluster);
        if columns > EXCERPT_BEFORE {
            return index + 1;
        }
    }
    0
}

/// Returns true if the character at index `at` of `line` is inside the span.
fn span_contains(hidden: Span, line: u32, at: usize) -> bool {
    let start = usize::try_from(hidden.column.saturating_sub(1)).unwrap_or(0);
    let length = usize::try_from(hidden.length).unwrap_or(usize::MAX);
    line == hidden.line && (start..start.saturating_add(length)).contains(&at)
}

fn skip_characters(text: &str, count: usize) -> &str {
    let mut characters = text.chars();
    if let Some(last) = count.checked_sub(1) {
        characters.nth(last);
    }
    characters.as_str()
}

fn push_line(text: &mut String, line: &str) {
    let _ = writeln!(text, "{}", line.trim_end());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Code;

    /// Returns the rendered excerpt, and the offset and width in columns of the carets under `part`.
    fn marked(line: &str, part: &str) -> (String, usize, usize) {
        let source = Source::new("job.yaml", line);
        let characters = |text: &str| u32::try_from(text.chars().count()).unwrap();
        let span = Span { length: characters(part), ..source.span_at(line.find(part).unwrap()) };
        let text = Diagnostic::new(Code::Invalid, span, "wrong").render(&source, false);
        let mut rows = text.lines().filter_map(|row| Some(row.split_once(" | ")?.1));
        let excerpt = rows.next().unwrap();
        let carets = rows.next().unwrap();
        (excerpt.to_owned(), carets.find('^').unwrap(), carets.matches('^').count())
    }

    #[test]
    fn carets_align_with_wide_and_combining_characters() {
        for (text, columns) in [
            ("ab", 2),
            ("日本", 4),
            ("e\u{301}", 1),
            ("\u{2705}", 2),
            ("\u{2764}\u{fe0f}", 2),
            ("👍🏽", 2),
            ("น้ำ", 2),
        ] {
            let line = format!("{text}: X");
            assert_eq!(marked(&line, "X"), (line.clone(), columns + 2, 1));
            assert_eq!(marked(&line, text), (line.clone(), 0, columns));
        }
    }

    #[test]
    fn truncates_long_lines_around_the_span() {
        for count in [100, 10_000] {
            let wide = format!("{}X", "日".repeat(count));
            assert_eq!(marked(&wide, "X"), (format!("…{}X", "日".repeat(20)), 41, 1));
        }
        let accented = format!("{}X", "e\u{301}".repeat(100));
        assert_eq!(marked(&accented, "X"), (accented.clone(), 100, 1));
    }
}
