//! Translates YAML parser errors into actionable diagnostics.
//!
//! The parser describes an error only with a message in the terms of the YAML grammar. That is looked up in
//! `KNOWN_ERRORS`, where the first match wins. This module also rewrites the valid JSON that the parser would
//! reject.

use std::borrow::Cow;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::syntax::source::{Source, Span, count};

/// Known parser errors, as (substring of the parser's message, description, help).
const KNOWN_ERRORS: &[(&str, &str, &str)] = &[
    (
        "mapping values are not allowed",
        "unexpected second `:` in a key-value pair",
        "quote strings that contain `: `, or check this line's indentation",
    ),
    ("did not find expected key", "inconsistent indentation", "indent all keys of a map equally"),
    (
        "did not find expected '-'",
        "inconsistent indentation",
        "indent all items of a list equally, and start each with `- `",
    ),
    (
        "indentation in quoted",
        "unterminated string, or its continuation lines are not indented",
        "add the missing quote, `\"` or `'`",
    ),
    ("invalid indentation", "inconsistent indentation", "indent this line further than its key"),
    ("wrongly indented", "inconsistent indentation", "indent all lines of a block equally"),
    ("unexpected end of stream", "unterminated string", "add the missing quote, `\"` or `'`"),
    ("simple key expect", "expected `:` after a key", "use `key: value`, with a space after the colon"),
    ("flow mapping", "unclosed `{` or missing comma", "separate entries with `,` and close with `}`"),
    ("flow sequence", "unclosed `[` or missing comma", "separate items with `,` and close with `]`"),
    ("flow construct", "unclosed `[` or `{`", "close it with `]` or `}`"),
    ("misplaced bracket", "unmatched `]` or `}`", "remove it, or add the opening bracket"),
    (
        "escape",
        "unknown escape sequence in a double-quoted string",
        "use single quotes, which treat `\\` literally, or escape it as `\\\\`",
    ),
    ("Unicode", "invalid Unicode escape in a double-quoted string", "use the character directly"),
    ("unknown anchor", "alias `*name` has no preceding anchor `&name`", "quote strings that start with `*`"),
    ("alphabetic or numeric", "a leading `*` or `&` introduces an alias or anchor", "quote the string"),
    (
        "unprintable",
        "unexpected control character",
        "remove it, or escape it in double quotes, as in `\\x1b`",
    ),
    ("byte order mark", "unexpected byte order mark", "remove the character U+FEFF"),
    ("recursion limit", "brackets are nested too deeply", "use at most 64 levels"),
    ("trailing content", "unexpected text after a quoted string", "put the entire value inside the quotes"),
    ("'-' must be followed", "`-` must be followed by a space", "use `- item`, or quote the string"),
    (
        "block sequence entries",
        "unexpected list item",
        "start the list on the next line, indented under its key",
    ),
    ("directive", "unexpected `%` at the start of a line", "quote strings that start with `%`"),
    ("node content", "unexpected character at the start of a value", "quote the string"),
    (
        "document",
        "unexpected text after the end of the document",
        "check the indentation and the preceding brackets",
    ),
];

/// Converts a parser error to a diagnostic with help. A tab in the indentation near the error is reported
/// instead, because it is the likely cause.
pub(super) fn to_diagnostic(source: &Source, at: Span, parser_message: &str) -> Diagnostic {
    let tabs = tab_lines(source);

    // Prefer the line of the error, then the one before it, then the one after it.
    let near = tabs
        .iter()
        .filter(|line| line.abs_diff(at.line) <= 1)
        .min_by_key(|line| (**line > at.line, line.abs_diff(at.line)));
    if let Some(&near) = near
        && !is_json(source.text())
    {
        return tab_error(source, near, &tabs);
    }

    let (description, help) = match KNOWN_ERRORS.iter().find(|(part, ..)| parser_message.contains(part)) {
        Some(&(_, description, help)) => (description, help),
        None => ("cannot parse this line", "check the indentation, quotes and brackets up to this point"),
    };
    Diagnostic::new(Code::Syntax, at, format!("invalid YAML: {description}"))
        .why("the rest of the file was not checked")
        .help(help)
}

fn tab_error(source: &Source, line: u32, all: &[u32]) -> Diagnostic {
    let text = source.line(line).unwrap_or("");
    let at = text.chars().position(|c| c == '\t').unwrap_or(0);
    let span = Span { line, column: count(at + 1), length: 1 };
    let description = if at == 0 { "starts with a tab" } else { "has a tab in its indentation" };

    let mut diagnostic =
        Diagnostic::new(Code::Tab, span, format!("line {line} {description}; YAML allows only spaces"))
            .help("replace tabs with spaces");
    for &other in all.iter().filter(|&&other| other != line).take(3) {
        diagnostic = diagnostic.related(Span { line: other, column: 1, length: 1 }, "also here");
    }
    diagnostic.why("the rest of the file was not checked")
}

/// Returns the lines that are indented with a tab, which YAML forbids. Lines inside a block scalar are
/// exempt.
fn tab_lines(source: &Source) -> Vec<u32> {
    let mut lines = Vec::new();
    // While inside a block scalar, this holds the indentation of the scalar's parent node. The scalar's own
    // lines are indented further.
    let mut block: Option<usize> = None;
    for (number, line) in (1..).zip(source.text().lines()) {
        let rest = line.trim_start_matches([' ', '\t']);
        if rest.trim().is_empty() {
            continue;
        }

        let spaces = line.len() - line.trim_start_matches(' ').len();
        if block.is_some_and(|parent| spaces > parent) {
            continue;
        }

        block = block_scalar_parent(line);
        if line[..line.len() - rest.len()].contains('\t') {
            lines.push(number);
        }
    }
    lines
}

/// If this line starts a block scalar (`key: |`), returns the 0-based column of its parent.
fn block_scalar_parent(line: &str) -> Option<usize> {
    let line = line.split(" #").next().unwrap_or(line).trim_end();
    let (before, header) = line.rsplit_once([' ', '\t'])?;
    let indicators = header.strip_prefix(['|', '>'])?;
    if !indicators.chars().all(|c| matches!(c, '+' | '-' | '1'..='9')) {
        return None;
    }

    let mut parent = before.len() - before.trim_start().len();
    // A key after `- ` is indented as if the dash were a space.
    while let Some(item) = before.get(parent..).and_then(|rest| rest.strip_prefix("- ")) {
        parent += 2 + item.len() - item.trim_start().len();
    }
    Some(parent)
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Rewrites valid JSON that the YAML parser rejects. Leading tabs become the same number of spaces, which
/// cannot change a value because JSON strings do not span lines. UTF-16 surrogate pair escapes are merged
/// into one escape.
pub(super) fn json_as_yaml(text: &str) -> Cow<'_, str> {
    if !is_json(text) || !(text.contains('\t') || text.contains("\\u")) {
        return Cow::Borrowed(text);
    }

    let mut plain = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let rest = line.trim_start_matches([' ', '\t']);
        plain.extend(std::iter::repeat_n(' ', line.len() - rest.len()));
        push_merging_surrogates(&mut plain, rest);
    }
    Cow::Owned(plain)
}

/// Appends a line, merging surrogate pairs such as `\ud83d\ude00` into a single escape.
fn push_merging_surrogates(plain: &mut String, line: &str) {
    let mut rest = line;
    while let Some(at) = rest.find('\\') {
        let (before, escape) = rest.split_at(at);
        plain.push_str(before);
        if let Some(c) = escape.get(..12).and_then(surrogate_pair) {
            plain.push_str(&format!("\\U{:08x}", u32::from(c)));
            rest = &escape[12..];
        } else {
            // Skip both characters, so that an escaped backslash is not mistaken for the start of another
            // escape.
            let end = escape.char_indices().nth(2).map_or(escape.len(), |(end, _)| end);
            plain.push_str(&escape[..end]);
            rest = &escape[end..];
        }
    }
    plain.push_str(rest);
}

fn surrogate_pair(escape: &str) -> Option<char> {
    let half = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?, 16).ok();
    let pair = [half(escape.get(..6)?)?, half(escape.get(6..)?)?];
    char::decode_utf16(pair).next()?.ok().filter(|c| u32::from(*c) > 0xffff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_tabs_inside_block_scalars() {
        let text = "\
a: |
  all: x
  \tcc x
  \t
\tb: 1
tasks:
  - exec: # a comment
      script: >-   # folded
        \ttext
     \tshort: of the block
  - run: |2
      \tdeeper than the key
    env:
   \tx: y
";
        assert_eq!(tab_lines(&Source::new("x", text)), [5, 10, 14]);
        assert_eq!(block_scalar_parent("  - - key: |-"), Some(6));
        assert_eq!(block_scalar_parent("  - |"), Some(2));
        assert_eq!(block_scalar_parent("cmd: a | b"), None);
    }
}
