//! Shorthands for the documents that `berth-transfer` reads.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use berth_transfer_spec::definition::{self, Definition};
use berth_transfer_spec::document::{
    Document, Piece, Queue, Shard, Sql, SqlAttempt, Transfer, Tree, Value, Wait, WaitAttempt,
};

/// Writes a document to a spec directory.
pub(crate) fn write(dir: &Path, document: &Document) -> Result<()> {
    Ok(fs::write(dir.join(Document::FILE), document.to_json())?)
}

/// Builds a transfer from `NAME VALUE` lines, which tests can concatenate like the flags of `berth cp`. An option is
/// given by its name or path, and `by` and `take` complete the last `lookup`. `\\` and `\n` are escapes.
pub(crate) fn transfer(lines: &str) -> Result<Document> {
    let mut transfer = Transfer::default();
    let mut arguments = Vec::new();
    let mut lookups: Vec<Tree> = Vec::new();
    for line in lines.lines().filter(|line| !line.is_empty()) {
        let (name, escaped) = line.split_once(' ').unwrap_or((line, ""));

        // Split at escaped backslashes first, so that `\\n` does not become a line break.
        let parts: Vec<String> = escaped.split(r"\\").map(|part| part.replace(r"\n", "\n")).collect();
        let text = parts.join("\\");

        match (name, lookups.last_mut()) {
            ("from", _) => transfer.from = text,
            ("to", _) => transfer.to = text,
            ("only", _) => transfer.attempt.mode = serde_json::from_value(text.into())?,
            ("data_version", _) => transfer.attempt.data_version = Some(text),
            ("memory", _) => transfer.attempt.memory_bytes = Some(text.parse()?),
            ("at_once", _) => transfer.attempt.concurrency = Some(text.parse()?),
            ("rerun", _) => transfer.attempt.rerun = text.parse()?,
            ("task", _) => transfer.attempt.backup = Some(serde_json::from_str(&text)?),
            ("run_values", _) => transfer.attempt.run_values = serde_json::from_str(&text)?,
            ("share", _) => {
                let (index, count) = text.split_once('/').context("a share has the form INDEX/COUNT")?;
                transfer.attempt.shard = Some(Shard { index: index.parse()?, count: count.parse()? });
            }
            ("lookup", _) => lookups.push(Tree::from_iter([("from", Value::Text(text))])),
            ("by", Some(lookup)) => lookup.merge(name, Value::Text(text)),
            ("take", Some(lookup)) => lookup.merge(name, Value::List(vec![Value::Text(text)])),
            ("rows", _) => arguments.push((option("rows.mode")?, text)),
            _ => arguments.push((option(name)?, text)),
        }
    }

    let arguments = arguments.iter().map(|(option, text)| (*option, text.as_str()));
    transfer.options = definition::tree_from_arguments(arguments)?;
    for lookup in lookups {
        transfer.options.merge("rows", Value::entry("lookup", Value::List(vec![Value::Map(lookup)])));
    }
    Ok(Document::Transfer(transfer))
}

fn option(name: &str) -> Result<&'static Definition> {
    let found = definition::all().find(|option| option.name == name).or_else(|| definition::at_path(name));
    found.with_context(|| format!("there is no option `{name}`"))
}

/// Builds an `sql` task. In a statement, `«a»` is a variable with the value `a`.
pub(crate) fn sql(connection: &str, transaction: bool, statements: &[&str]) -> Sql {
    let pieces = |statement: &&str| -> Vec<Piece> {
        // Splitting at the marks yields SQL text and values in turn, starting with text.
        let kinds: [fn(String) -> Piece; 2] = [Piece::Text, Piece::Value];
        let parts = statement.split(['«', '»']).zip(kinds.into_iter().cycle());
        parts.map(|(part, kind)| kind(part.to_owned())).collect()
    };
    Sql {
        connection: connection.to_owned(),
        statements: statements.iter().map(pieces).collect(),
        transaction,
        attempt: SqlAttempt::default(),
    }
}

/// Builds a wait that polls a queue once.
pub(crate) fn queue_poll(queue: Queue, checkpoint: &str) -> Document {
    let checkpoint = Some(checkpoint.to_owned());
    let attempt = WaitAttempt { deadline_ms: Some(0), checkpoint, ..WaitAttempt::default() };
    Document::Wait(Wait { queue: Some(queue), attempt, ..Wait::default() })
}
