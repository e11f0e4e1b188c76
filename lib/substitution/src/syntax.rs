//! The kinds of text that take values, and how to tell them for a file, a request's body or a query.

use crate::code::{self, Language};
use crate::command::{self, Scripts};
use crate::draft::Draft;
use crate::sql::Dialect;
use crate::{Escape, Shape, config, json, location, lucene, pattern, shell, sql, url, xml, yaml};

/// What reads a text. There is no default, so that each caller has to decide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// Nothing that Berth knows of parses it, as with a variable in `env` or an argument of an ordinary program.
    Verbatim,
    /// One line, such as an HTTP header.
    Line,
    /// A script for a POSIX shell. Scripts of one task that can source each other need different scopes.
    Shell {
        scope: usize,
    },
    /// Code for which Berth cannot escape. `runner` names what runs it, for messages.
    Code {
        language: Language,
        runner: &'static str,
    },
    /// One of several arguments that are joined into a script, as by `ssh`.
    Words {
        runner: &'static str,
    },
    Sql(Dialect),
    /// A query string of Elasticsearch, OpenSearch or Solr.
    Lucene,
    Json,
    /// A JSON query, in which an object would be an operator.
    JsonQuery,
    Xml,
    Yaml,
    Toml,
    /// Settings with one line each, as in INI and `.env` files.
    Settings,
    Csv {
        delimiter: char,
    },
    /// The body of a remote job's request, in which `{key}` and similar are placeholders.
    Body(Body),
    /// A URL, optionally after an HTTP method.
    Url,
    /// A transfer's source or destination.
    Location,
    /// A location in which the author's `*` starts a glob.
    GlobLocation,
    /// A glob of `include` or `exclude`.
    Pattern,
    /// A container image's name.
    Image,
}

/// The content type of a request's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body {
    Json,
    Form,
    Xml,
    Text,
    Unknown,
}

const PLACEHOLDERS: [&str; 4] = ["{key}", "{id}", "{page}", "{offset}"];
/// The extensions of files for a language that has no interpreter in [`command`], or that it does not name.
const OTHER_CODE: [&str; 11] =
    ["awk", "sed", "jq", "mjs", "cjs", "ts", "tf", "hcl", "groovy", "scala", "cql"];

impl Syntax {
    pub(crate) fn escape(self, draft: &mut Draft<'_>) {
        match self {
            _ if draft.holes.is_empty() => {}

            Syntax::Line => {
                for hole in &mut draft.holes {
                    hole.require(!hole.text().contains(['\n', '\r']), "contains a line break");
                }
            }
            Syntax::Body(body) => escape_body(body, draft),
            Syntax::Url => url::escape(draft),
            Syntax::Location => location::escape(draft),
            Syntax::GlobLocation => pattern::escape_location(draft),
            Syntax::Pattern => pattern::escape(draft),
            Syntax::Words { runner } => code::check(draft, Language::Shell, runner),

            // The author has left the whole script, query or document to the value.
            _ if draft.is_one_variable() => check_lines(draft),
            Syntax::Verbatim => check_lines(draft),

            Syntax::Shell { scope } => shell::escape(draft, 0, scope),
            Syntax::Code { language, runner } => code::check(draft, language, runner),
            Syntax::Sql(dialect) => sql::escape(draft, dialect),
            Syntax::Lucene => lucene::escape(draft),
            Syntax::Json => json::escape(draft),
            Syntax::JsonQuery => json::escape_query(draft),
            Syntax::Xml => xml::escape(draft),
            Syntax::Yaml => yaml::escape(draft),
            Syntax::Toml => config::escape_toml(draft),
            Syntax::Settings => config::check_settings(draft),
            Syntax::Csv { delimiter } => config::escape_csv(draft, delimiter),
            Syntax::Image => location::check_image(draft),
        }
    }

    /// Returns the syntax of a task's file, judging by its first line, by which program of `scripts` runs it, by its name,
    /// and by its start. `text` is what the author has written, and `scope` as in [`Syntax::Shell`].
    pub fn of_file(path: &str, text: &str, is_executable: bool, scripts: &Scripts, scope: usize) -> Syntax {
        let name = path.rsplit('/').next().unwrap_or(path);
        let declared = text.strip_prefix("#!").map(|rest| {
            let mut words = rest.lines().next().unwrap_or_default().split_whitespace();
            words.find_map(command::script_syntax).unwrap_or(Syntax::other_code("its interpreter"))
        });

        // No interpreter runs a document, even if its name follows the interpreter's, as in `node --config a.json`.
        let by_name = Syntax::of_name(name);
        let is_document = |syntax: &Syntax| {
            matches!(syntax, Syntax::Json | Syntax::Xml | Syntax::Yaml | Syntax::Toml | Syntax::Csv { .. })
        };

        let syntax = declared
            .or(by_name.filter(is_document))
            .or_else(|| scripts.syntax_of(name))
            .or(by_name)
            .or_else(|| Syntax::of_content(text))
            .or(is_executable.then_some(Syntax::Shell { scope }));
        match syntax {
            Some(Syntax::Shell { .. }) => Syntax::Shell { scope },
            other => other.unwrap_or(Syntax::Verbatim),
        }
    }

    /// Returns the syntax that a file's name declares.
    pub(crate) fn of_name(name: &str) -> Option<Syntax> {
        let lowercase = name.to_ascii_lowercase();
        let extension = lowercase.rsplit('.').next().unwrap_or_default();
        let shell_lines = |runner| Syntax::Code { language: Language::Shell, runner };

        Some(match extension {
            "makefile" | "gnumakefile" | "mk" => shell_lines("`make`"),
            "dockerfile" | "containerfile" | "justfile" | "crontab" => shell_lines("the file's program"),
            _ if !lowercase.contains('.') => return None,
            "sh" | "bash" | "ksh" | "zsh" | "bashrc" | "profile" => Syntax::Shell { scope: 0 },
            "sql" => Syntax::Sql(Dialect::Unknown),
            "json" | "jsonl" | "ndjson" | "geojson" | "ipynb" => Syntax::Json,
            "xml" | "html" | "htm" | "xhtml" | "svg" => Syntax::Xml,
            "yaml" | "yml" => Syntax::Yaml,
            "toml" => Syntax::Toml,
            "ini" | "env" | "conf" | "cfg" | "cnf" | "properties" => Syntax::Settings,
            "csv" => Syntax::Csv { delimiter: ',' },
            "tsv" => Syntax::Csv { delimiter: '\t' },
            _ if OTHER_CODE.contains(&extension) => Syntax::other_code("the file's interpreter"),
            _ => return command::syntax_by_extension(extension),
        })
    }

    fn of_content(text: &str) -> Option<Syntax> {
        let text = text.trim_start();
        let inside = text.trim_start_matches(['{', '[', ' ', '\n', '\r', '\t']);
        if inside.len() < text.len() && inside.starts_with('"') {
            return Some(Syntax::Json);
        }
        text.starts_with("<?xml").then_some(Syntax::Xml)
    }

    /// Returns the syntax of a request's body, by its `Content-Type` header if it has one.
    pub fn of_body(content_type: Option<&str>, text: &str) -> Syntax {
        let content_type = content_type.unwrap_or_default().to_ascii_lowercase();
        let text = text.trim_start();
        let starts_with_field = text.split_once('=').is_some_and(|(name, _)| {
            !name.contains(|c: char| c.is_whitespace() || "\"<".contains(c)) && !name.starts_with('[')
        });

        Syntax::Body(if content_type.contains("x-www-form-urlencoded") {
            Body::Form
        } else if content_type.contains("xml") || text.starts_with('<') {
            Body::Xml
        } else if content_type.contains("text/plain") {
            Body::Text
        } else if content_type.contains("graphql") || content_type.contains("multipart") {
            Body::Unknown
        } else if starts_with_field {
            Body::Form
        } else if text.starts_with(['{', '[', '"']) {
            Body::Json
        } else {
            Body::Unknown
        })
    }

    /// Returns the syntax of a query for the store at `location`.
    pub fn of_query(location: &str, query: &str) -> Syntax {
        let starts_with_brace = query.trim_start().starts_with('{');
        match location.split_once("://").map_or("", |(scheme, _)| scheme) {
            "pg" => Syntax::Sql(Dialect::Postgres),
            "mysql" => Syntax::Sql(Dialect::Mysql),
            "mssql" => Syntax::Sql(Dialect::SqlServer),
            "oracle" => Syntax::Sql(Dialect::Oracle),
            "cassandra" => Syntax::Sql(Dialect::Cql),
            "aztable" => Syntax::Sql(Dialect::OData),
            "mongodb" => Syntax::JsonQuery,
            "es" if starts_with_brace => Syntax::JsonQuery,
            // In Solr, `{!name}` chooses another parser.
            "es" | "solr" if !starts_with_brace => Syntax::Lucene,
            _ => Syntax::other_code("the store"),
        }
    }

    pub(crate) const fn other_code(runner: &'static str) -> Syntax {
        Syntax::Code { language: Language::Other, runner }
    }
}

/// A list with `[*]` is one line per item.
fn check_lines(draft: &mut Draft<'_>) {
    for hole in &mut draft.holes {
        let Some(list) = hole.value.filter(|value| value.shape == Shape::Each) else { continue };
        hole.require(!list.items.iter().any(|item| item.contains(['\n', '\r'])), "contains a line break");
    }
}

fn escape_body(body: Body, draft: &mut Draft<'_>) {
    match body {
        _ if draft.is_one_variable() => {}
        Body::Json => json::escape_with_placeholders(draft),
        Body::Form => draft.holes.iter_mut().for_each(|hole| hole.escape(Escape::Percent)),
        Body::Xml => xml::escape(draft),
        Body::Text => {}
        Body::Unknown => code::check(draft, Language::Other, "the service"),
    }

    for hole in &mut draft.holes {
        let has_placeholder = PLACEHOLDERS.iter().any(|placeholder| hole.text().contains(placeholder));
        hole.require(
            !has_placeholder,
            "contains one of the placeholders `{key}`, `{id}`, `{page}` and `{offset}`",
        );
    }
}
