//! Compiles the `transfer` field to a tree of options, following the definitions in `berth-transfer-spec`.

use berth_transfer_spec::definition::{self, Definition, GENERAL, GROUPS, Group, Kind};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{OPTIONS_MAX, OptionTree, OptionValue, Transfer};
use serde_json::{Value, json};

use crate::fields::Timeout;
use crate::fields::transfer::{self as fields, LookupFields, TransferFields};
use crate::reader::object::{Object, Schema};
use crate::reader::{CheckedMap, Reader};
use crate::shape::Shape;
use crate::shape::amount::Memory;
use crate::shape::collection::{OneOrMore, Pairs};
use crate::shape::number::read_integer_in;
use crate::shape::template::{PatternText, TemplateText};
use crate::shape::text::{Flag, FreeText, one_of};
use crate::syntax::source::Span;
use crate::syntax::tree::{self, Node};

/// A key with its value, or `None` if the value is invalid.
type Entry = Option<(&'static str, OptionValue)>;

/// A transfer whose options all work with its stores.
#[derive(Debug, Clone)]
pub(crate) struct TransferShape(pub(crate) Transfer);

impl Shape for TransferShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let map = reader.open(node, &fields::layout())?;
        let TransferFields { from, to, .. } = TransferFields::from_map(&map, reader);
        let mut entries = read_options(GENERAL, &map, reader);
        for group in GROUPS {
            if let Some(node) = map.get(group.name) {
                let options = reader.inside(group.name, |reader| read_group(group, node, reader));
                entries.push(options.map(|options| (group.name, OptionValue::Map(options))));
            }
        }

        let options = to_tree(entries, &map)?;
        let transfer =
            Transfer { from: from.value()?.0.clone(), to: to.value()?.0.clone(), options, only: None };
        if transfer.options.leaf_count() > OPTIONS_MAX {
            let message =
                format!("a transfer can have at most {OPTIONS_MAX} options, counting each list item");
            return reader.reject(reader.invalid_value(node.span, message));
        }
        match transfer.check_options() {
            Ok(()) => Some(TransferShape(transfer)),
            Err(error) => reader.reject(reader.invalid_value(locate(node, &error.option), error.message)),
        }
    }

    fn schema() -> Value {
        fields::layout().schema()
    }
}

impl Schema for Kind {
    fn to_json(&self) -> Value {
        match self {
            Kind::Bool => Flag::schema(),
            Kind::Choice(keywords) => json!({ "enum": keywords }),
            Kind::Integer { min, max } => json!({ "type": "integer", "minimum": min, "maximum": max }),
            Kind::Size => Memory::schema(),
            Kind::Duration => Timeout::schema(),
            Kind::Text => FreeText::schema(),
            Kind::Template => TemplateText::schema(),
            Kind::List => OneOrMore::<FreeText>::schema(),
            Kind::Patterns => OneOrMore::<PatternText>::schema(),
            Kind::Map => Pairs::schema(),
            Kind::Lookups => OneOrMore::<LookupFields>::schema(),
        }
    }
}

impl Schema for Group {
    fn to_json(&self) -> Value {
        fields::group_layout(self).schema()
    }
}

fn read_group(group: &Group, node: &Node, reader: &mut Reader<'_>) -> Option<OptionTree> {
    // A keyword in place of the map, as in `rows: merge`, shows which option was meant.
    if let Some(keyword) = node.scalar().map(|scalar| scalar.text.as_str())
        && let Some(option) = group.options.iter().find(|option| has_keyword(option, keyword))
    {
        let help = format!("use {}", fields::usage(option, keyword));
        return reader.reject(reader.type_error(node, "a map").help(help));
    }
    let map = reader.open(node, &fields::group_layout(group))?;
    to_tree(read_options(group.options, &map, reader), &map)
}

fn has_keyword(option: &Definition, keyword: &str) -> bool {
    matches!(option.kind, Kind::Choice(keywords) if keywords.contains(&keyword))
}

/// Reads every option, so that all errors are reported. Options at their default are omitted.
fn read_options(options: &[Definition], map: &CheckedMap<'_>, reader: &mut Reader<'_>) -> Vec<Entry> {
    let mut entries = Vec::new();
    for option in options {
        let Some(node) = map.get(option.name) else { continue };
        let value = reader.inside(option.name, |reader| read_option(option, node, reader));
        if value.as_ref().is_some_and(|value| is_default(option, value)) {
            continue;
        }
        entries.push(value.map(|value| (option.name, value)));
    }
    entries
}

fn is_default(option: &Definition, value: &OptionValue) -> bool {
    let text = match value {
        OptionValue::Bool(flag) => flag.to_string(),
        OptionValue::Number(number) => number.to_string(),
        OptionValue::Text(text) => text.to_string(),
        OptionValue::List(_) | OptionValue::Map(_) => return false,
    };
    option.default == Some(text.as_str())
}

/// Returns the entries that were read from `map`, except for empty maps, or `None` if there was an error.
fn to_tree(entries: Vec<Entry>, map: &CheckedMap<'_>) -> Option<OptionTree> {
    if map.incomplete {
        return None;
    }

    let mut entries = entries.into_iter().collect::<Option<Vec<_>>>()?;
    entries.retain(|(_, value)| !value.as_map().is_some_and(OptionTree::is_empty));
    Some(OptionTree::from_iter(entries))
}

fn read_option(option: &Definition, node: &Node, reader: &mut Reader<'_>) -> Option<OptionValue> {
    if let Some(meant) = option.namesake_for(matches!(node.value, tree::Value::Map(_))) {
        let expected = if option.kind == Kind::Map { "a map" } else { "a single value" };
        let help = format!("did you mean {}?", fields::usage(meant, "..."));
        return reader.reject(reader.type_error(node, expected).help(help));
    }

    Some(match option.kind {
        Kind::Bool => OptionValue::Bool(Flag::read(node, reader)?.0),
        Kind::Choice(keywords) => {
            let choices: Vec<_> = keywords.iter().map(|&keyword| (keyword, keyword)).collect();
            let keyword = one_of(node, reader, &choices)?;
            literal(keyword)
        }
        Kind::Integer { min, max } => OptionValue::Number(read_integer_in(node, reader, min..=max)?),
        Kind::Size => OptionValue::Number(Memory::read(node, reader)?.0),
        Kind::Duration => OptionValue::Number(Timeout::read(node, reader)?.0.0),
        Kind::Text => literal(&FreeText::read(node, reader)?.0),
        Kind::Template => OptionValue::Text(TemplateText::read(node, reader)?.0),
        Kind::List => literals(&OneOrMore::read(node, reader)?),
        Kind::Patterns => {
            let patterns = OneOrMore::<PatternText>::read(node, reader)?.0.into_iter();
            OptionValue::List(patterns.map(|pattern| OptionValue::Text(pattern.value.0)).collect())
        }
        Kind::Map => {
            let pairs = Pairs::read(node, reader)?.0.into_iter();
            OptionValue::Map(pairs.map(|(column, value)| (column, OptionValue::Text(value))).collect())
        }
        Kind::Lookups => {
            let lookups = OneOrMore::<LookupFields>::read(node, reader)?.0;
            OptionValue::List(lookups.iter().map(|fields| lookup(&fields.value)).collect::<Option<_>>()?)
        }
    })
}

fn lookup(fields: &LookupFields) -> Option<OptionValue> {
    Some(OptionValue::Map(OptionTree::from_iter([
        ("from", OptionValue::Text(fields.from.value()?.0.clone())),
        ("by", literal(&fields.by.value()?.0)),
        ("take", literals(fields.take.value()?)),
    ])))
}

fn literal(text: &str) -> OptionValue {
    OptionValue::Text(Template::literal(text))
}

fn literals(list: &OneOrMore<FreeText>) -> OptionValue {
    OptionValue::List(list.0.iter().map(|item| literal(&item.value.0)).collect())
}

/// Returns the span of the option with this name or path, or else of the field that has the name.
fn locate(transfer: &Node, name: &str) -> Span {
    let mut options = definition::all().filter(|option| option.name == name || option.path() == name);
    let nested = options.find_map(|option| transfer.get(option.group()?.name)?.get(option.name));
    nested.or_else(|| transfer.get(name)).map_or(transfer.span, |value| value.span)
}

#[cfg(test)]
mod tests {
    use crate::diagnostic::Diagnostic;

    /// Returns the only error of a transfer between two tables. The options start on line 9.
    fn error_of(options: &str) -> Diagnostic {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: a\ntasks:\n- name: a\n  transfer:\n    \
             from: pg://a/t\n    to: pg://b/t\n    {options}\n"
        );
        let report = crate::parse(text.as_bytes(), "job.yaml").map(drop).unwrap_err();
        assert_eq!(report.diagnostics.len(), 1, "{options}: {:?}", report.diagnostics);
        report.diagnostics[0].clone()
    }

    #[test]
    fn error_for_a_misplaced_option_names_its_place() {
        for (options, expected) in [
            ("mirror: 10", "`files: { mirror: ... }`"),
            ("files: { generations: 7 }", "`backup: { generations: ... }`"),
            ("rows: { exact: true }", "`transfer: { exact: ... }`"),
            ("rows: merge", "`rows: { mode: merge }`"),
            ("rows.mode: merge", "`rows: { mode: ... }`"),
            ("watermark: at", "`rows: { newer_by: ... }`"),
            ("bad_row: 1", "`rows: { bad_rows: ... }`"),
            ("extract: html", "`files: { extract: ... }` or `rows: { extract: ... }`"),
            ("rows: { extract: html }", "`files: { extract: ... }`"),
            ("files: { extract: { body: html } }", "`rows: { extract: ... }`"),
        ] {
            let help = error_of(options).help.unwrap_or_default();
            assert!(help.contains(expected), "{options}: {help}");
        }
    }

    #[test]
    fn broken_rule_points_at_the_nested_option() {
        assert_eq!(error_of("rows:\n      id: a\n      lookback: 3d").span.line, 11);
    }
}
