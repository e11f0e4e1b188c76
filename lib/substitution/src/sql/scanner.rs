//! Finds out whether each hole of a query is in a string, a name or a comment, and otherwise what is around it.

use super::Dialect;
use crate::draft::HOLE;

/// The words that text follows, apart from the signs of comparisons. Those of OData are words too.
const BEFORE_TEXT: [&str; 14] = [
    "between",
    "like",
    "ilike",
    "regexp",
    "contains",
    "date",
    "timestamp",
    "interval",
    "eq",
    "ne",
    "lt",
    "le",
    "gt",
    "ge",
];

pub(super) enum Place {
    /// In a string or a name, in which the closing quote is escaped by doubling it.
    Quoted {
        close: char,
        /// `None` if that depends on the server's settings.
        backslash_escapes: Option<bool>,
        /// A backslash that may escape comes right before the hole.
        is_escaped: bool,
    },
    /// In a string without escapes, such as `$$...$$`, which this character could end.
    Unescapable {
        forbidden: char,
    },
    /// In a string that is code itself.
    Nested,
    /// In a command for the client, such as `\copy` or `.import`, which has its own quotes and ends with its line.
    ClientCommand,
    Comment,
    Bare(Surroundings),
}

pub(super) struct Surroundings {
    /// The word, in lowercase, or the character before the hole.
    pub(super) previous: String,
    /// Nothing separates `previous` from the hole.
    pub(super) is_attached: bool,
    /// The first character after the hole that is not white space.
    pub(super) next: Option<char>,
    pub(super) clause: Clause,
    /// Touches a name, as in `orders_VALUE` or `VALUE.orders`.
    pub(super) is_part_of_name: bool,
    /// Stands where a table or a column to sort by does.
    pub(super) expects_name: bool,
    /// Stands where text is far more usual than a column: on the right side of a comparison, or in the list of `IN`.
    pub(super) expects_text: bool,
    /// Is a result of the query, or an argument of a function that is one.
    pub(super) is_selected: bool,
    pub(super) is_in_parentheses: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clause {
    Select,
    From,
    /// `WHERE`, `ON` or `HAVING`.
    Condition,
    /// `ORDER BY`, `GROUP BY` or `PARTITION BY`.
    By,
    Other,
}

struct Parenthesis {
    /// The clause around it.
    clause: Clause,
    /// It follows `IN` or `VALUES`.
    is_list: bool,
    is_selected: bool,
}

struct Scanner<'a> {
    rest: &'a str,
    dialect: Dialect,
    places: Vec<Place>,
    previous: String,
    /// Nothing separates `previous` from `rest`.
    is_attached: bool,
    clause: Clause,
    /// The open parentheses.
    outer: Vec<Parenthesis>,
    /// The next `AND` is that of `BETWEEN`.
    is_in_range: bool,
    /// `previous` is the `AND` of `BETWEEN`.
    ends_range: bool,
}

/// Returns the place of each hole.
pub(super) fn places(query: &str, dialect: Dialect) -> Vec<Place> {
    let mut scanner = Scanner {
        rest: query,
        dialect,
        places: Vec::new(),
        previous: String::new(),
        is_attached: false,
        clause: Clause::Other,
        outer: Vec::new(),
        is_in_range: false,
        ends_range: false,
    };
    while let Some(first) = scanner.rest.chars().next() {
        scanner.token(first);
    }
    scanner.places
}

fn is_name_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

impl<'a> Scanner<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    fn token(&mut self, first: char) {
        if let Some(length) = self.comment_length() {
            let comment = self.take(length);
            self.places.extend(comment.matches(HOLE).map(|_| Place::Comment));
            self.is_attached = false;
            return;
        }
        if self.dialect == Dialect::Unknown && (first == '\\' || (first == '.' && self.starts_statement())) {
            let command = self.take(self.rest.find('\n').unwrap_or(self.rest.len()));
            self.places.extend(command.matches(HOLE).map(|_| Place::ClientCommand));
            return;
        }
        if first.is_whitespace() {
            self.take(first.len_utf8());
            self.is_attached = false;
            return;
        }

        let token = if first == HOLE {
            self.hole();
            HOLE.into()
        } else if self.unescapable_string().is_some() || self.quoted(first).is_some() {
            "'".to_owned()
        } else if is_name_character(first) {
            let length = self.rest.find(|c| !is_name_character(c) && c != '$').unwrap_or(self.rest.len());
            self.take(length).to_lowercase()
        } else {
            self.take(first.len_utf8()).to_owned()
        };

        self.update_clause(&token);
        self.ends_range = self.is_in_range && token == "and";
        self.is_in_range = token == "between" || (self.is_in_range && !self.ends_range);
        self.previous = token;
        self.is_attached = true;
    }

    fn starts_statement(&self) -> bool {
        matches!(self.previous.as_str(), "" | ";")
    }

    fn update_clause(&mut self, token: &str) {
        self.clause = match token {
            _ if self.previous == "." => self.clause,
            "(" => {
                let is_list = matches!(self.previous.as_str(), "in" | "values");
                self.outer.push(Parenthesis {
                    clause: self.clause,
                    is_list,
                    is_selected: self.is_selected(),
                });
                // The arguments of `extract(day FROM ...)` are no clause, but a list after `IN` is still a condition.
                if self.clause == Clause::Condition { Clause::Condition } else { Clause::Other }
            }
            ")" => self.outer.pop().map_or(Clause::Other, |outer| outer.clause),
            "select" => Clause::Select,
            "from" if self.clause == Clause::Select && self.previous != "distinct" => Clause::From,
            "join" | "table" => Clause::From,
            "where" | "on" | "having" => Clause::Condition,
            "by" => Clause::By,
            "limit" | "offset" | "fetch" | ";" => Clause::Other,
            _ => self.clause,
        };
    }

    fn is_selected(&self) -> bool {
        let is_argument =
            self.clause == Clause::Other && self.outer.last().is_some_and(|outer| outer.is_selected);
        self.clause == Clause::Select || is_argument
    }

    fn expects_text(&self) -> bool {
        let is_item = matches!(self.previous.as_str(), "(" | ",")
            && self.outer.last().is_some_and(|outer| outer.is_list);
        let follows_operator =
            self.previous.ends_with(['=', '<', '>']) || BEFORE_TEXT.contains(&self.previous.as_str());
        is_item || follows_operator || self.ends_range
    }

    fn hole(&mut self) {
        self.take(1);
        let touches = |c: char| is_name_character(c) || c == '.' || c == HOLE;
        let after = self.rest.trim_start();
        let is_list_item = self.previous == "," && matches!(self.clause, Clause::From | Clause::By);
        let starts_clause = matches!(
            (self.previous.as_str(), self.clause),
            ("from" | "join" | "table", Clause::From) | ("by", Clause::By) | ("as", _)
        );

        self.places.push(Place::Bare(Surroundings {
            previous: self.previous.clone(),
            is_attached: self.is_attached,
            next: after.chars().next(),
            clause: self.clause,
            is_part_of_name: (self.is_attached && self.previous.ends_with(touches))
                || self.rest.starts_with(touches),
            expects_name: is_list_item || starts_clause,
            expects_text: self.expects_text(),
            is_selected: self.is_selected(),
            is_in_parentheses: !self.outer.is_empty(),
        }));
    }

    /// Returns the length of the comment that starts here.
    fn comment_length(&self) -> Option<usize> {
        let rest = self.rest;
        let is_line_comment = match self.dialect {
            Dialect::OData => return None,
            Dialect::Mysql => {
                rest.starts_with('#')
                    || rest.strip_prefix("--").is_some_and(|after| after.starts_with(char::is_whitespace))
            }
            Dialect::Cql => rest.starts_with("--") || rest.starts_with("//"),
            Dialect::Postgres | Dialect::SqlServer | Dialect::Oracle | Dialect::Unknown => {
                rest.starts_with("--")
            }
        };
        if is_line_comment {
            let ends: &[char] = if self.dialect == Dialect::Postgres { &['\n', '\r'] } else { &['\n'] };
            return Some(rest.find(ends).unwrap_or(rest.len()));
        }

        // MySQL runs what is in `/*! ... */`.
        let is_code = self.dialect == Dialect::Mysql && (rest.starts_with("/*!") || rest.starts_with("/*M!"));
        if !rest.starts_with("/*") || is_code {
            return None;
        }

        let nests = matches!(self.dialect, Dialect::Postgres | Dialect::SqlServer);
        let (mut depth, mut at) = (1, "/*".len());
        while depth > 0 && at < rest.len() {
            match rest.as_bytes().get(at..at + 2) {
                Some(b"*/") => (depth, at) = (depth - 1, at + 2),
                Some(b"/*") if nests => (depth, at) = (depth + 1, at + 2),
                _ => at += 1,
            }
        }
        Some(at)
    }

    /// Skips a string such as `$tag$...$tag$` or Oracle's `q'[...]'`, if one starts here.
    fn unescapable_string(&mut self) -> Option<()> {
        let has_dollar_quotes = matches!(self.dialect, Dialect::Postgres | Dialect::Cql | Dialect::Unknown);
        let has_prefix = self.is_attached && matches!(self.previous.as_str(), "q" | "nq");

        let (open, close, forbidden) = if has_dollar_quotes && let Some(after) = self.rest.strip_prefix('$') {
            let tag = after.trim_start_matches(is_name_character).strip_prefix('$')?;
            let delimiter = &self.rest[..self.rest.len() - tag.len()];
            (delimiter.len(), delimiter.to_owned(), '$')
        } else if self.dialect == Dialect::Oracle && has_prefix {
            let opener = self.rest.strip_prefix('\'')?.chars().next()?;
            let closer =
                "[]{}()<>".chars().skip_while(|c| *c != opener).nth(1).filter(|_| "[{(<".contains(opener));
            (1 + opener.len_utf8(), format!("{}'", closer.unwrap_or(opener)), '\'')
        } else {
            return None;
        };

        let length = self.rest[open..].find(&close).map_or(self.rest.len(), |at| open + at + close.len());
        let string = self.take(length);

        // In a script, such a string is usually the body of a function, and so is code.
        let is_code = self.dialect == Dialect::Unknown;
        for _ in string.matches(HOLE) {
            self.places.push(if is_code { Place::Nested } else { Place::Unescapable { forbidden } });
        }
        Some(())
    }

    /// Skips a string or a quoted name, if one starts here.
    fn quoted(&mut self, open: char) -> Option<()> {
        let has_prefix = self.is_attached && matches!(self.previous.as_str(), "e" | "&");
        let (close, backslash_escapes) = match (open, self.dialect) {
            ('\'', Dialect::Mysql) => ('\'', Some(true)),
            ('\'', Dialect::Postgres) => ('\'', Some(has_prefix)),
            // With `ANSI_QUOTES`, MySQL takes this for a name.
            ('\'' | '"', Dialect::Unknown) | ('"', Dialect::Mysql) => (open, None),
            ('\'' | '"', _) | ('`', Dialect::Mysql | Dialect::Unknown) => (open, Some(false)),
            ('[', Dialect::SqlServer) => (']', Some(false)),
            _ => return None,
        };

        self.take(1);
        let mut is_escaped = false;
        while let Some(character) = self.rest.chars().next() {
            self.take(character.len_utf8());
            if character == HOLE {
                self.places.push(Place::Quoted { close, backslash_escapes, is_escaped });
            } else if character == close && !is_escaped {
                if !self.rest.starts_with(close) {
                    break;
                }
                self.take(1);
            }

            // Most databases have no backslash escapes, so an unknown one is assumed to end the string here.
            let may_escape =
                backslash_escapes.unwrap_or(self.dialect == Dialect::Mysql || self.rest.starts_with(HOLE));
            is_escaped = character == '\\' && may_escape && !is_escaped;
        }
        Some(())
    }
}
