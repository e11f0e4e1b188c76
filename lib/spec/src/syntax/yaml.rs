//! YAML front end. Converts `saphyr_parser` events into a tree and its errors into diagnostics. No other
//! module depends on the parser.
//!
//! Specs are untrusted, and nested aliases can make a small file expand exponentially (the "billion laughs"
//! attack). An alias therefore shares its anchor's node, and the size that the tree would have if expanded is
//! checked as each node is added.
//!
//! After a syntax error, the open lists and maps are closed and marked as truncated, so that the part before
//! the error can still be validated.

mod errors;

use std::collections::BTreeMap;
use std::sync::Arc;

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{quote, with_separators};
use crate::limits::{DEPTH_MAX, EXPANDED_BYTES_MAX, NODES_MAX};
use crate::syntax::source::{Source, Span, count};
use crate::syntax::tree::{Entry, Node, Scalar, Value};

/// The documents in a YAML stream.
#[derive(Debug, Default)]
pub(crate) struct Documents {
    /// The non-empty documents. The last one may be truncated.
    pub(crate) roots: Vec<Arc<Node>>,
    /// The error that stopped the parser, and non-fatal errors such as non-string keys.
    pub(crate) problems: Vec<Diagnostic>,
}

/// Parses all documents in `source`. JSON is parsed as YAML.
pub(crate) fn read(source: &Source) -> Documents {
    let text = errors::json_as_yaml(source.text());
    let mut builder = Builder {
        source,
        stack: Vec::new(),
        anchors: BTreeMap::new(),
        repeated_bytes: 0,
        documents: Documents::default(),
    };

    let mut parser = Parser::new_from_str(&text);
    while let Some(next) = parser.next_event() {
        let problem = match next {
            Ok((event, span)) => builder.handle_event(event, span).err().map(|error| *error),
            Err(error) => {
                Some(errors::to_diagnostic(source, builder.marker_span(*error.marker()), error.info()))
            }
        };
        if let Some(problem) = problem {
            builder.documents.problems.push(problem);
            builder.close_all();
            break;
        }
    }

    builder.documents
}

/// Builds the tree from parser events. `stack` holds the open collections, innermost last.
struct Builder<'s> {
    source: &'s Source,
    stack: Vec<OpenCollection>,
    anchors: BTreeMap<usize, Arc<Node>>,
    /// The size of the text that aliases and the prefixes of tags stand for. An alias that is a key is copied, and
    /// so is a prefix, so this is limited for the whole stream and not for each document.
    repeated_bytes: u64,
    documents: Documents,
}

/// A list or map that is still being parsed.
struct OpenCollection {
    span: Span,
    anchor: usize,
    children: Children,
    nodes: u64,
    bytes: u64,
}

enum Children {
    List(Vec<Arc<Node>>),
    Map { entries: Vec<Entry>, key: Option<PendingKey> },
}

/// A key whose value is the next node.
enum PendingKey {
    Valid(String, Span),
    /// The key is not a string. That has been reported, and its value is dropped.
    Invalid,
}

/// An error that stops the parser.
type Fatal = Box<Diagnostic>;

impl Builder<'_> {
    fn handle_event(&mut self, event: Event<'_>, span: saphyr_parser::Span) -> Result<(), Fatal> {
        let span = self.span(span);
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
            Event::Alias(anchor) => {
                // The parser rejects unknown anchors, and a collection is registered when it closes. A
                // missing anchor thus belongs to a collection that is still open, and contains this alias.
                let target = self.anchors.get(&anchor).cloned().ok_or_else(|| self.recursive_alias(span))?;
                self.check_depth(target.depth, span)?;
                self.repeated_bytes = self.repeated_bytes.saturating_add(target.bytes);
                self.add(target, span)
            }
            Event::Scalar(text, style, anchor, tag) => {
                let is_block = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
                let span =
                    if is_block && !text.trim().is_empty() { self.first_line_after(span) } else { span };
                let plain = style == ScalarStyle::Plain && !self.check_tag(tag.as_deref(), span);
                let scalar = Scalar { text: text.into_owned(), plain };
                let node = Arc::new(Node::new(span, Value::Scalar(scalar)));
                self.anchors.insert(anchor, Arc::clone(&node));
                self.add(node, span)
            }
            Event::SequenceStart(anchor, tag) => {
                self.check_tag(tag.as_deref(), span);
                self.open(anchor, span, Children::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                self.check_tag(tag.as_deref(), span);
                self.open(anchor, span, Children::Map { entries: Vec::new(), key: None })
            }
            Event::SequenceEnd | Event::MappingEnd => self.close(false),
        }
    }

    /// Checks that a value with `depth` levels fits inside the open collections. Readers recurse over the tree.
    fn check_depth(&self, depth: usize, span: Span) -> Result<(), Fatal> {
        if self.stack.len() + depth > DEPTH_MAX {
            let message = format!("lists and maps are nested more than {DEPTH_MAX} levels deep");
            return Err(Box::new(Diagnostic::new(Code::TooLarge, span, message)));
        }
        Ok(())
    }

    fn open(&mut self, anchor: usize, span: Span, children: Children) -> Result<(), Fatal> {
        self.check_depth(1, span)?;
        self.stack.push(OpenCollection { span, anchor, children, nodes: 0, bytes: 0 });
        Ok(())
    }

    fn close(&mut self, truncated: bool) -> Result<(), Fatal> {
        let Some(open) = self.stack.pop() else { return Ok(()) };
        let value = match open.children {
            Children::List(items) => Value::List(items),
            Children::Map { entries, .. } => Value::Map(entries),
        };

        let mut node = Node::new(open.span, value);
        node.truncated = truncated;
        let node = Arc::new(node);
        self.anchors.insert(open.anchor, Arc::clone(&node));
        self.add(node, open.span)
    }

    /// Closes all open collections after a fatal error, marking them as truncated.
    fn close_all(&mut self) {
        while !self.stack.is_empty() {
            if self.close(true).is_err() {
                self.stack.clear();
            }
        }
    }

    /// Adds a finished node to the innermost open collection, or as a document if there is none. In a map,
    /// nodes alternate between keys and values.
    fn add(&mut self, node: Arc<Node>, span: Span) -> Result<(), Fatal> {
        let Some(open) = self.stack.last_mut() else {
            let empty = node.scalar().is_some_and(|scalar| scalar.plain && scalar.text.is_empty());
            if !empty {
                self.documents.roots.push(node);
            }
            return Ok(());
        };

        open.nodes = open.nodes.saturating_add(node.nodes);
        open.bytes = open.bytes.saturating_add(node.bytes);
        let nodes = open.nodes;
        let bytes = open.bytes;

        match &mut open.children {
            Children::List(items) => items.push(node),
            Children::Map { entries, key } => match key.take() {
                Some(PendingKey::Valid(text, key_span)) => {
                    let value = with_key_span(node, key_span);
                    entries.push(Entry { key: text, key_span, value });
                }
                Some(PendingKey::Invalid) => {}
                None => match &node.value {
                    Value::Scalar(scalar) => *key = Some(PendingKey::Valid(scalar.text.clone(), span)),
                    Value::List(_) | Value::Map(_) => {
                        *key = Some(PendingKey::Invalid);
                        let message = format!("keys must be strings, found {}", node.describe());
                        let help = "quote keys that start with `{` or `[`";
                        let problem = Diagnostic::new(Code::WrongType, span, message).help(help);
                        self.documents.problems.push(problem);
                    }
                },
            },
        }

        check_size(nodes, bytes.max(self.repeated_bytes), span)
    }

    /// Returns true for the `!!str` tag. Reports tags that are not in the YAML core schema.
    fn check_tag(&mut self, tag: Option<&Tag>, span: Span) -> bool {
        let Some(tag) = tag else { return false };
        self.repeated_bytes = self.repeated_bytes.saturating_add(tag.handle.len() as u64);

        if tag.is_yaml_core_schema() {
            return tag.suffix == "str";
        }

        let message = format!("unsupported tag {}", quote(&tag.to_string()));
        self.documents.problems.push(Diagnostic::new(Code::WrongType, span, message).help("remove the tag"));
        false
    }

    fn recursive_alias(&self, span: Span) -> Fatal {
        let message = format!("recursive alias {}", quote(self.source.slice(span)));
        let why = "the alias refers to a value that contains the alias itself";
        Box::new(Diagnostic::new(Code::TooLarge, span, message).why(why))
    }

    /// Converts a parser position to a span of one character. A position after the last line moves to that
    /// line's end.
    fn marker_span(&self, mark: saphyr_parser::Marker) -> Span {
        let lines = self.source.lines();
        let line = count(mark.line());
        if line > lines {
            let column = count(self.source.line(lines).map_or(0, |text| text.chars().count()) + 1);
            return Span { line: lines, column, length: 1 };
        }
        Span { line, column: count(mark.col() + 1), length: 1 }
    }

    /// Returns the first line of text in the block scalar that `header`, such as `|`, starts.
    fn first_line_after(&self, header: Span) -> Span {
        let mut lines = (header.line + 1..).map_while(|line| Some((line, self.source.line(line)?)));
        let Some((line, text)) = lines.find(|(_, text)| !text.trim().is_empty()) else { return header };

        let indent = text.chars().take_while(|c| *c == ' ').count();
        Span { line, column: count(indent + 1), length: count(text.trim_end().chars().count() - indent) }
    }

    /// Converts a parser span, clipping it to its first line.
    fn span(&self, span: saphyr_parser::Span) -> Span {
        let start = self.marker_span(span.start);
        let one_line = span.end.line() == span.start.line();
        let length = if one_line { count(span.end.col().saturating_sub(span.start.col())) } else { u32::MAX };
        let text = self.source.slice(Span { length, ..start }).trim_end();
        Span { length: count(text.chars().count()), ..start }
    }
}

/// If a key has no value, gives the empty value the key's span so that diagnostics can point at it.
fn with_key_span(node: Arc<Node>, key_span: Span) -> Arc<Node> {
    match node.scalar() {
        Some(Scalar { text, plain: true }) if text.is_empty() => Arc::new(Node::default_value("", key_span)),
        _ => node,
    }
}

fn check_size(nodes: u64, bytes: u64, span: Span) -> Result<(), Fatal> {
    let excess = if nodes > NODES_MAX {
        format!("more than {} values", with_separators(NODES_MAX))
    } else if bytes > EXPANDED_BYTES_MAX {
        format!("more than {} bytes of text", with_separators(EXPANDED_BYTES_MAX))
    } else {
        return Ok(());
    };

    let message = format!("the spec has {excess} after expanding aliases");
    let why = "the spec was rejected before its aliases were expanded";
    Err(Box::new(Diagnostic::new(Code::TooLarge, span, message).why(why)))
}
