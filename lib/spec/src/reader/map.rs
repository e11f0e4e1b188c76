//! Reads maps with their tables.

use std::collections::BTreeMap;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::reader::object::{Field, Layout, Presence};
use crate::reader::{At, Reader, Slot};
use crate::shape::Shape;
use crate::syntax::source::Span;
use crate::syntax::tree::{Entry, Node, Value};

/// A map whose keys are checked.
#[derive(Debug)]
pub(crate) struct Opened<'n> {
    fields: BTreeMap<&'n str, &'n Entry>,
    /// Keys outside the table, if the table allows them.
    pub(crate) rest: Vec<&'n Entry>,
    /// True if a field that seems to be missing may be there: a key was refused as unknown, or the text
    /// breaks off.
    pub(crate) doubtful: bool,
    span: Span,
}

impl Reader<'_> {
    /// Checks that a node is a map, and that the table knows its keys. No key may occur twice, and no
    /// required one may be missing.
    pub(crate) fn open<'n>(&mut self, node: &'n Node, layout: &Layout) -> Option<Opened<'n>> {
        let Value::Map(entries) = &node.value else {
            let why = format!("the fields of {} are {}", self.place(layout), list(layout.all_names()));
            return self.refuse(self.type_mistake(node, "a map").why(why));
        };
        let mut opened =
            Opened { fields: BTreeMap::new(), rest: Vec::new(), doubtful: node.truncated, span: node.span };
        let mut meant = Vec::new();
        for entry in self.once_each(entries) {
            if layout.field(&entry.key).is_some() {
                opened.fields.insert(&entry.key, entry);
            } else if layout.allows_other(&entry.key) {
                opened.rest.push(entry);
            } else {
                opened.doubtful = true;
                if self.is_full() {
                    continue;
                }
                meant.extend(layout.suggest(&entry.key));
                self.unknown_field(entry, layout, &opened);
            }
        }
        if !node.truncated {
            for field in layout.fields {
                let given = opened.fields.contains_key(field.name) || meant.contains(&field.name);
                if field.presence == Presence::Required && !given {
                    self.missing_field(field, layout, &opened);
                }
            }
        }
        Some(opened)
    }

    /// Reads a field of a map, or its default.
    pub(crate) fn slot<T: Shape>(&mut self, opened: &Opened<'_>, field: &Field) -> Slot<T> {
        let (node, key) = match (opened.fields.get(field.name), field.default) {
            (Some(entry), _) => (&*entry.value, entry.key_span),
            (None, Some(default)) => (&Node::default_value(default, opened.span), opened.span),
            (None, None) => return Slot::Absent,
        };
        self.inside(field.name, |reader| match T::read(node, reader) {
            Some(value) => Slot::Good(At { value, span: node.span, key, path: reader.path.clone() }),
            None => Slot::Bad,
        })
    }

    /// Reads the fields outside the table.
    pub(crate) fn others<T: Shape>(&mut self, opened: &Opened<'_>) -> Vec<(String, At<T>)> {
        self.values(opened.rest.clone(), |entry, reader| T::read(&entry.value, reader))
    }

    /// Reads a map whose keys the user chooses. Wrong entries are noted and left out.
    pub(crate) fn entries<T>(
        &mut self,
        node: &Node,
        (wanted, help): (&str, &str),
        read: impl Fn(&Entry, &mut Reader<'_>) -> Option<T>,
    ) -> Option<Vec<(String, At<T>)>> {
        let Value::Map(entries) = &node.value else {
            return self.refuse(self.type_mistake(node, wanted).help(help));
        };
        let entries = self.once_each(entries);
        Some(self.values(entries, read))
    }

    fn values<T>(
        &mut self,
        entries: Vec<&Entry>,
        read: impl Fn(&Entry, &mut Reader<'_>) -> Option<T>,
    ) -> Vec<(String, At<T>)> {
        let read = entries.into_iter().filter_map(|entry| {
            self.inside(&entry.key, |reader| {
                let (value, path) = (read(entry, reader)?, reader.path.clone());
                Some((entry.key.clone(), At { value, span: entry.value.span, key: entry.key_span, path }))
            })
        });
        read.collect()
    }

    /// Returns the entries of a map, with each key once. Notes keys that occur again.
    fn once_each<'n>(&mut self, entries: &'n [Entry]) -> Vec<&'n Entry> {
        let mut seen: BTreeMap<&str, Span> = BTreeMap::new();
        let mut first = Vec::new();
        for entry in entries {
            if let Some(&before) = seen.get(entry.key.as_str()) {
                let message = format!(
                    "{} is set at line {} and again at line {}; keep one",
                    quote(&entry.key),
                    before.line,
                    entry.key_span.line
                );
                self.inside(&entry.key, |reader| {
                    reader.note(
                        Diagnostic::new(Code::KeyTwice, entry.key_span, message)
                            .related(before, "first set here"),
                    );
                });
            } else {
                seen.insert(&entry.key, entry.key_span);
                first.push(entry);
            }
        }
        first
    }

    /// How messages name the map that is being read.
    fn place(&self, layout: &Layout) -> String {
        match (&self.task, layout.title) {
            (Some(task), "task") => format!("task \"{task}\""),
            (None, "task") => "this task".to_owned(),
            (Some(task), title) => format!("{title} of task \"{task}\""),
            (None, title) => title.to_owned(),
        }
    }

    fn unknown_field(&mut self, entry: &Entry, layout: &Layout, opened: &Opened<'_>) {
        let meant = layout.suggest(&entry.key).filter(|name| !opened.fields.contains_key(name));
        let executors: Vec<&str> = layout.names(Presence::Executor).collect();
        let is_executor = !executors.is_empty()
            && match meant {
                Some(name) => executors.contains(&name),
                None => entry.value.get("command").is_some() || entry.value.get("image").is_some(),
            };
        let place = self.place(layout);
        let found = if is_executor {
            let message = format!("unknown executor {} in {place}", quote(&entry.key));
            Diagnostic::new(Code::Executor, entry.key_span, message)
                .why(format!("an executor is one of {}", list(executors.iter().copied())))
        } else {
            let message = format!("unknown field {} in {place}", quote(&entry.key));
            Diagnostic::new(Code::UnknownField, entry.key_span, message)
                .why(format!("the fields here are {}", list(layout.all_names())))
        };
        let help = if entry.key == "<<" {
            Some(
                "YAML 1.2 has no merge keys: write the fields out, or repeat a whole value with `*name`"
                    .to_owned(),
            )
        } else {
            meant
                .or_else(|| nearest(&entry.key, executors.iter().copied().filter(|_| is_executor)))
                .map(did_you_mean)
                .or_else(|| elsewhere(&entry.key))
        };
        self.inside(&entry.key, |reader| reader.note(found.maybe_help(help)));
    }

    fn missing_field(&mut self, field: &Field, layout: &Layout, opened: &Opened<'_>) {
        let place = self.place(layout);
        let message = format!("{} is missing in {place}", quote(field.name));
        let example = field
            .example()
            .map_or_else(|| format!("{}: ...", field.name), |value| format!("{}: {value}", field.name));
        let found = Diagnostic::new(Code::Missing, opened.span, message)
            .why(field.summary())
            .help(format!("add `{example}`"));
        self.inside(field.name, |reader| reader.note(found));
    }
}

/// Says to which other map a field belongs, if there is one.
fn elsewhere(key: &str) -> Option<String> {
    let tables = crate::fields::layouts();
    let home = tables.iter().find(|layout| layout.field(key).is_some())?;
    Some(format!("{} is a field of {}", quote(key), home.title_with_article()))
}
