//! Removes the end of a user's query that only a whole statement may have, so that it can become a subquery.
//!
//! In `SELECT ';' AS a; -- done`, that is everything after `a`. Finding it takes no grammar, only each dialect's
//! rules for quotes and comments.

use berth_transfer_spec::Store;

/// Returns `query` without its final semicolons, comments and white space. The query of a store that has no SQL
/// dialect is returned as it is.
pub(crate) fn without_terminator(query: &str, store: Store) -> &str {
    if !matches!(store, Store::Postgres | Store::Mysql | Store::SqlServer | Store::Oracle | Store::Cassandra)
    {
        return query;
    }

    let mut rest = query;
    let mut end = 0;
    while let Some(first) = rest.chars().next() {
        if first == ';' || first.is_whitespace() {
            rest = &rest[first.len_utf8()..];
        } else if let Some(after) = skip_comment(rest, store) {
            rest = after;
        } else {
            // The server explains an unterminated quote better.
            let Some(after) = skip_token(rest, store) else { return query };
            rest = after;
            end = query.len() - rest.len();
        }
    }
    &query[..end]
}

/// Returns what follows the comment at the start of `text`, if there is a complete one.
fn skip_comment(text: &str, store: Store) -> Option<&str> {
    let is_line_comment = match (store, text.strip_prefix("--")) {
        // In MySQL, `1--1` is a subtraction.
        (Store::Mysql, Some(after)) => after.chars().next().is_none_or(char::is_whitespace),
        (Store::Mysql, None) => text.starts_with('#'),
        (Store::Cassandra, None) => text.starts_with("//"),
        (_, after) => after.is_some(),
    };
    if is_line_comment {
        let line_ends: &[char] = if store == Store::Postgres { &['\n', '\r'] } else { &['\n'] };
        return Some(text.split_once(line_ends).map_or("", |(_, after)| after));
    }

    let mut rest = text.strip_prefix("/*")?;
    // MySQL and MariaDB execute the content of these.
    if store == Store::Mysql && (rest.starts_with('!') || rest.starts_with("M!")) {
        return None;
    }

    let can_nest = matches!(store, Store::Postgres | Store::SqlServer);
    let mut depth = 1_usize;
    while depth > 0 {
        if let Some(after) = rest.strip_prefix("*/") {
            depth -= 1;
            rest = after;
        } else if can_nest && let Some(after) = rest.strip_prefix("/*") {
            depth += 1;
            rest = after;
        } else {
            rest = &rest[rest.chars().next()?.len_utf8()..];
        }
    }
    Some(rest)
}

/// Returns what follows the word, quoted text or symbol at the start of `text`, or `None` if a quote is not closed.
fn skip_token(text: &str, store: Store) -> Option<&str> {
    if matches!(store, Store::Postgres | Store::Cassandra)
        && let Some(delimiter) = dollar_quote(text)
    {
        return text[delimiter.len()..].split_once(delimiter).map(|(_, after)| after);
    }

    let (word, rest) = text.split_at(text.find(|c| !is_word_char(c) && c != '$').unwrap_or(text.len()));
    match (store, word.to_ascii_lowercase().as_str(), rest.strip_prefix('\'')) {
        (Store::Postgres, "e", Some(content)) => return skip_quoted(content, '\'', true),
        (Store::Oracle, "q" | "nq", Some(content)) => return skip_oracle_quoted(content),
        (_, "", _) => {}
        _ => return Some(rest),
    }

    let first = text.chars().next()?;
    let rest = &text[first.len_utf8()..];
    match (first, store) {
        ('\'' | '"', _) => skip_quoted(rest, first, store == Store::Mysql),
        ('`', Store::Mysql) => skip_quoted(rest, '`', false),
        ('[', Store::SqlServer) => skip_quoted(rest, ']', false),
        _ => Some(rest),
    }
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii()
}

/// Returns the `$$` or `$tag$` at the start of `text`.
fn dollar_quote(text: &str) -> Option<&str> {
    let (tag, _) = text.strip_prefix('$')?.split_once('$')?;
    tag.chars().all(is_word_char).then(|| &text[..tag.len() + 2])
}

/// Returns what follows the closing quote. A doubled quote stands for itself.
fn skip_quoted(content: &str, quote: char, has_backslash_escapes: bool) -> Option<&str> {
    let mut chars = content.chars();
    loop {
        let next = chars.next()?;
        if next == quote && !chars.as_str().starts_with(quote) {
            return Some(chars.as_str());
        }
        if next == quote || (next == '\\' && has_backslash_escapes) {
            chars.next();
        }
    }
}

/// Skips the rest of a literal such as `q'[it's]'`.
fn skip_oracle_quoted(content: &str) -> Option<&str> {
    let opening = content.chars().next()?;
    let closing = match opening {
        '[' => ']',
        '(' => ')',
        '{' => '}',
        '<' => '>',
        other => other,
    };
    content[opening.len_utf8()..].split_once(&format!("{closing}'")).map(|(_, after)| after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_what_follows_the_last_token() {
        for (store, query) in [
            (Store::Postgres, "SELECT 1"),
            (Store::Postgres, "SELECT ';' -- it's\n, 'a''; --' AS \"é; --\""),
            (Store::Postgres, r"SELECT '\', E'\'; --', e'''\'; --'"),
            (Store::Postgres, "SELECT a$b$, $$'; --$$, $x$ $$; --$x$"),
            (Store::Postgres, "SELECT /* /* */ ' */ 1 # 2"),
            (Store::Postgres, "SELECT 1; SELECT 2"),
            (Store::Mysql, r#"SELECT '\'; -- ', "\"; #" AS `\`, 1--1"#),
            (Store::Mysql, "SELECT /* /* */ 1 # it's\n /*! + 1 */"),
            (Store::SqlServer, "SELECT 1 AS [it's]]; --]"),
            (Store::Oracle, "SELECT q'[it's; --]', Q'!'!' FROM dual"),
            (Store::Cassandra, "SELECT a // it's\n FROM t WHERE b = $$; --$$"),
        ] {
            for end in ["", ";", " ;;\n; ", "; -- it's; done", " -- a\r\n;/* ; */\t-- b\n", ";--"] {
                assert_eq!(without_terminator(&format!("{query}{end}"), store), query, "{end}");
            }
        }
    }

    #[test]
    fn leaves_malformed_queries_and_other_languages_alone() {
        assert_eq!(without_terminator("SELECT 'a; -- b", Store::Postgres), "SELECT 'a; -- b");
        assert_eq!(without_terminator("SELECT 1; /* a", Store::Postgres), "SELECT 1; /* a");
        assert_eq!(without_terminator("a -- b;", Store::Connector), "a -- b;");
    }
}
