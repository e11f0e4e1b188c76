//! Compiles the `transfer` field to settings, following the definitions in `berth-transfer-spec`.

use berth_transfer_spec::definition::{
    self, Definition, GENERAL, GROUPS, Group, Kind, LOOKUP_BY, LOOKUP_TAKE,
};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{OPTIONS_MAX, Transfer};
use serde_json::{Value, json};

use crate::fields::Timeout;
use crate::fields::transfer::{self as fields, LookupFields, TransferFields};
use crate::reader::object::{Object, Schema};
use crate::reader::{CheckedMap, Reader};
use crate::shape::Shape;
use crate::shape::amount::Memory;
use crate::shape::collection::{OneOrMore, Pairs};
use crate::shape::number::read_integer_in;
use crate::shape::template::TemplateText;
use crate::shape::text::{Flag, FreeText, one_of};
use crate::syntax::source::Span;
use crate::syntax::tree::{self, Node};

type Settings = Vec<(String, Template)>;

/// A transfer whose options all work with its stores.
#[derive(Debug, Clone)]
pub(crate) struct TransferShape(pub(crate) Transfer);

impl Shape for TransferShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let map = reader.open(node, &fields::layout())?;
        let TransferFields { from, to, .. } = TransferFields::from_map(&map, reader);
        let mut parts = vec![read_options(GENERAL, &map, reader)];
        for group in GROUPS {
            if let Some(node) = map.get(group.name) {
                parts.push(reader.inside(group.name, |reader| read_group(group, node, reader)));
            }
        }
        let transfer =
            Transfer { from: from.value()?.0.clone(), to: to.value()?.0.clone(), options: concat(parts)? };
        if transfer.options.len() > OPTIONS_MAX {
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

fn read_group(group: &Group, node: &Node, reader: &mut Reader<'_>) -> Option<Settings> {
    // A keyword in place of the map, as in `rows: merge`, shows which option was meant.
    if let Some(keyword) = node.scalar().map(|scalar| scalar.text.as_str())
        && let Some(option) = group.options.iter().find(|option| has_keyword(option, keyword))
    {
        let help = format!("use {}", fields::usage(option, keyword));
        return reader.reject(reader.type_error(node, "a map").help(help));
    }
    let map = reader.open(node, &fields::group_layout(group))?;
    read_options(group.options, &map, reader)
}

fn has_keyword(option: &Definition, keyword: &str) -> bool {
    matches!(option.kind, Kind::Choice(keywords) if keywords.contains(&keyword))
}

/// Reads every option so that all errors are reported, and then returns `None` if there was one.
fn read_options(options: &[Definition], map: &CheckedMap<'_>, reader: &mut Reader<'_>) -> Option<Settings> {
    let mut parts = Vec::new();
    for option in options {
        if let Some(node) = map.get(option.name) {
            parts.push(reader.inside(option.name, |reader| read_option(option, node, reader)));
        }
    }
    concat(parts).filter(|_| !map.incomplete)
}

fn read_option(option: &Definition, node: &Node, reader: &mut Reader<'_>) -> Option<Settings> {
    if let Some(meant) = intended_namesake(option, node) {
        let expected = if option.kind == Kind::Map { "a map" } else { "a single value" };
        let help = format!("did you mean {}?", fields::usage(meant, "..."));
        return reader.reject(reader.type_error(node, expected).help(help));
    }
    let setting = |value: Template| (option.setting.to_owned(), value);
    let scalar = |text: String| {
        if option.default == Some(text.as_str()) {
            Vec::new()
        } else {
            vec![setting(Template::literal(text))]
        }
    };
    Some(match option.kind {
        Kind::Bool => scalar(Flag::read(node, reader)?.0.to_string()),
        Kind::Choice(keywords) => {
            let choices: Vec<_> = keywords.iter().map(|&keyword| (keyword, keyword)).collect();
            scalar(one_of(node, reader, &choices)?.to_owned())
        }
        Kind::Integer { min, max } => scalar(read_integer_in(node, reader, min..=max)?.to_string()),
        Kind::Size => scalar(Memory::read(node, reader)?.0.to_string()),
        Kind::Duration => scalar(Timeout::read(node, reader)?.0.0.to_string()),
        Kind::Text => scalar(FreeText::read(node, reader)?.0),
        Kind::Template => vec![setting(TemplateText::read(node, reader)?.0)],
        Kind::List => literals(&OneOrMore::read(node, reader)?).map(setting).collect(),
        Kind::Map => {
            let mut settings = Vec::new();
            for (column, value) in Pairs::read(node, reader)?.0 {
                let pair = format!("{}={value}", Template::literal(column));
                settings.push(setting(Template::parse(&pair).ok()?));
            }
            settings
        }
        Kind::Lookups => {
            let mut settings = Vec::new();
            for lookup in OneOrMore::<LookupFields>::read(node, reader)?.0 {
                let LookupFields { from, by, take, .. } = lookup.value;
                settings.push(setting(from.value()?.0.clone()));
                settings.push((LOOKUP_BY.to_owned(), Template::literal(by.value()?.0.as_str())));
                settings.extend(literals(take.value()?).map(|column| (LOOKUP_TAKE.to_owned(), column)));
            }
            settings
        }
    })
}

/// Returns the option of the same name in another group, if only that one takes a value of this form.
fn intended_namesake(option: &Definition, node: &Node) -> Option<&'static Definition> {
    let fits = |option: &Definition| (option.kind == Kind::Map) == matches!(node.value, tree::Value::Map(_));
    definition::all().find(|other| other.name == option.name && fits(other) && !fits(option))
}

fn literals(list: &OneOrMore<FreeText>) -> impl Iterator<Item = Template> {
    list.0.iter().map(|item| Template::literal(item.value.0.as_str()))
}

/// Joins the parts, unless one of them is invalid.
fn concat(parts: Vec<Option<Settings>>) -> Option<Settings> {
    Some(parts.into_iter().collect::<Option<Vec<_>>>()?.concat())
}

/// Returns the span of the value that a setting was compiled from, or else of the field that has its name.
fn locate(transfer: &Node, setting: &str) -> Span {
    let mut options = definition::all().filter(|option| option.setting == setting);
    let nested = options.find_map(|option| transfer.get(option.group()?.name)?.get(option.name));
    nested.or_else(|| transfer.get(setting)).map_or(transfer.span, |value| value.span)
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
