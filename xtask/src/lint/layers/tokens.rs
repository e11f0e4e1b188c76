//! Splits valid Rust source into token trees, without comments, strings and characters (The Rust Reference, "Tokens").

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// A word, `::`, or any other single character.
    Text(&'a str),
    /// An opening delimiter, and the tokens up to the closing one.
    Group(char, Vec<Token<'a>>),
}

pub(super) fn tokenize(mut source: &str) -> Vec<Token<'_>> {
    read_group(&mut source)
}

/// Reads tokens up to the next unmatched closing delimiter, and advances `rest` past it.
fn read_group<'a>(rest: &mut &'a str) -> Vec<Token<'a>> {
    let mut tokens = Vec::new();
    loop {
        let source = rest.trim_start();
        let Some(first) = source.chars().next() else { return tokens };
        if let Some(after) = skip_comment(source).or_else(|| skip_literal(source)) {
            *rest = after;
            continue;
        }

        let word_bytes = source.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(source.len());
        let bytes = if source.starts_with("::") { 2 } else { word_bytes.max(first.len_utf8()) };
        *rest = &source[bytes..];

        match first {
            '(' | '[' | '{' => tokens.push(Token::Group(first, read_group(rest))),
            ')' | ']' | '}' => return tokens,
            _ => tokens.push(Token::Text(&source[..bytes])),
        }
    }
}

/// If `source` starts with a comment, returns what follows it.
fn skip_comment(source: &str) -> Option<&str> {
    if source.starts_with("//") {
        return Some(source.split_once('\n').map_or("", |(_, rest)| rest));
    }

    // Block comments can be nested.
    let mut rest = source.strip_prefix("/*")?;
    while !rest.starts_with("*/") {
        rest = if rest.starts_with("/*") { skip_comment(rest)? } else { skip_char(rest)? };
    }
    rest.strip_prefix("*/")
}

/// If `source` starts with a string or character literal, returns what follows it.
fn skip_literal(source: &str) -> Option<&str> {
    let source = source.strip_prefix(['b', 'c']).unwrap_or(source);
    if let Some(raw) = source.strip_prefix('r') {
        let (hashes, quoted) = raw.split_at(raw.find(|c| c != '#')?);
        let content = quoted.strip_prefix('"')?;
        let terminator = format!("\"{hashes}");
        let (_, rest) = content.split_once(&terminator)?;
        return Some(rest);
    }

    let quote = source.chars().next().filter(|c| matches!(c, '"' | '\''))?;
    let mut rest = skip_char(source)?;
    if quote == '\'' && !rest.starts_with('\\') {
        // A lifetime has no closing quote.
        return skip_char(rest)?.strip_prefix(quote);
    }

    // A backslash escapes the next character, which may be a quote.
    while !rest.starts_with(quote) {
        rest = skip_char(rest.strip_prefix('\\').unwrap_or(rest))?;
    }
    skip_char(rest)
}

fn skip_char(source: &str) -> Option<&str> {
    source.strip_prefix(|_: char| true)
}

#[cfg(test)]
mod tests {
    use super::Token::{Group, Text};
    use super::tokenize;

    #[test]
    fn skips_comments_and_literals_but_not_lifetimes() {
        let source = r##"a::{ "}\"" br#"}"\"# '}' '"' '\'' 'é' /* /* } */ } */ 'b } // {"##;
        assert_eq!(tokenize(source), [Text("a"), Text("::"), Group('{', vec![Text("'"), Text("b")])]);
    }
}
