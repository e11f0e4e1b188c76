//! Resource quantities, parsed exactly: memory in bytes, everything else in thousandths.
//!
//! The notation is that of Kubernetes: `512Mi` is 512 × 2^20 bytes, and both `500m` and `0.5` are 500
//! thousandths. The `parse_` functions return `None` for bad syntax, and `Some(Err(_))` for a number that is
//! too large or too fine for the unit. A negative number parses as 0, which the range check then rejects.

use berth_types::job_spec::limits::{AMOUNT_MILLI, BYTES, Bounds, CPU_MILLI};
use berth_types::name::NameKind;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{quote, with_separators};
use crate::reader::Reader;
use crate::shape::number::{Decimal, Inexact};
use crate::shape::{Shape, notation};
use crate::syntax::tree::Node;

/// CPU in millicores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cpu(pub(crate) u64);

/// Memory in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Memory(pub(crate) u64);

/// A custom resource, in thousandths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Amount(pub(crate) u64);

/// Memory units and their sizes in bytes.
pub(crate) const MEMORY_UNITS: [(&str, u64); 11] = [
    ("Pi", 1 << 50),
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
    ("P", 1_000_000_000_000_000),
    ("T", 1_000_000_000_000),
    ("G", 1_000_000_000),
    ("M", 1_000_000),
    ("k", 1000),
    ("B", 1),
];

impl Shape for Cpu {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let range = format!("between 1m (0.001 cores) and {} cores", with_separators(CPU_MILLI.max / 1000));
        read_milli(node, reader, CPU_MILLI, &range).map(Cpu)
    }

    fn schema() -> Value {
        milli_schema()
    }
}

impl Shape for Amount {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let name = reader.field().to_owned();
        if !NameKind::Resource.is_valid(&name) {
            let message = format!("invalid resource name {}", quote(&name));
            let why = format!("resource names must have {}", NameKind::Resource.rule());
            return reader.reject(reader.invalid_value(node.span, message).why(why));
        }

        let range = format!("between 1m (0.001) and {}", with_separators(AMOUNT_MILLI.max / 1000));
        read_milli(node, reader, AMOUNT_MILLI, &range).map(Amount)
    }

    fn schema() -> Value {
        milli_schema()
    }
}

impl Shape for Memory {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let scalar = reader.scalar(node, "a size with a unit, such as `512Mi`")?;
        let text = scalar.text.trim();
        let field = reader.field().to_owned();
        let amount = parse_memory(text);

        let range = format!("must be between 1 byte and {} bytes (1Pi)", with_separators(BYTES.max));
        let diagnostic = match amount {
            Some(Ok(bytes)) if BYTES.contains(bytes) => return Some(Memory(bytes)),
            Some(Err(Inexact::Fraction)) => reader
                .invalid_value(node.span, format!("{field}: {} is not a whole number of bytes", quote(text))),
            Some(Ok(_) | Err(Inexact::TooLarge)) => {
                let message = format!("{field}: {} is out of range: {range}", quote(text));
                Diagnostic::new(Code::AmountRange, node.span, message)
            }
            None => unit_error(node, &field, &notation::as_typed(node, scalar, reader)),
        };
        reader.reject(diagnostic)
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^[0-9]+(\\.[0-9]+)?(Ki|Mi|Gi|Ti|Pi|k|M|G|T|P|B)$", "examples": ["512Mi"] })
    }
}

/// Parses a size in bytes. Returns `None` unless `text` is a number with a unit. Negative sizes parse as 0.
pub(crate) fn parse_memory(text: &str) -> Option<Result<u64, Inexact>> {
    let (number, unit) = Decimal::split(text)?;
    let (_, size) = MEMORY_UNITS.iter().find(|(name, _)| *name == unit)?;
    Some(number.and_then(|number| if number.negative { Ok(0) } else { number.in_units(*size) }))
}

/// Parses a quantity such as `500m`, `1.5` or `2` into thousandths. Returns `None` on invalid syntax.
/// Negative quantities parse as 0.
pub(crate) fn parse_milli(text: &str) -> Option<Result<u64, Inexact>> {
    let (number, unit) = Decimal::split(text)?;
    let scale = match unit {
        "" => 1000,
        "m" => 1,
        _ => return None,
    };
    Some(number.and_then(|number| if number.negative { Ok(0) } else { number.in_units(scale) }))
}

fn milli_schema() -> Value {
    json!({ "anyOf": [
        { "type": "number", "exclusiveMinimum": 0 },
        { "type": "string", "pattern": "^[0-9]+(\\.[0-9]{1,3})?$|^[0-9]+m$", "examples": ["500m"] },
    ] })
}

/// Reads a quantity in thousandths. If it is invalid, reports a diagnostic and returns `None`.
fn read_milli(node: &Node, reader: &mut Reader<'_>, bounds: Bounds, range: &str) -> Option<u64> {
    const EXPECTED: &str = "a quantity such as `500m` or `2`";

    let scalar = reader.scalar(node, EXPECTED)?;
    let text = scalar.text.trim();
    let amount = parse_milli(&notation::with_plain_float(scalar));
    if let Some(Ok(amount)) = amount
        && bounds.contains(amount)
    {
        return Some(amount);
    }

    let problem =
        if amount.is_some() { format!(", but must be {range}") } else { format!("; expected {EXPECTED}") };
    let message = format!("{} is {}{problem}", quote(reader.field()), quote(text));

    let (number, unit) = notation::split_unit(text);
    let respelled = notation::plain(number)
        .map(|number| format!("{number}{unit}"))
        .filter(|text| matches!(parse_milli(text), Some(Ok(amount)) if bounds.contains(amount)));
    let help = if let Some(respelled) = respelled {
        format!("use `{respelled}`")
    } else if amount == Some(Err(Inexact::Fraction)) {
        "the smallest unit is one thousandth; use a value such as `500m` or `0.5`".to_owned()
    } else if MEMORY_UNITS.iter().any(|(unit, _)| text.ends_with(unit)) {
        "byte units apply only to memory; use a count such as `2` or `500m`".to_owned()
    } else {
        "use a value such as `500m`, `1.5` or `2`".to_owned()
    };
    reader.reject(Diagnostic::new(Code::AmountRange, node.span, message).help(help))
}

/// Returns the diagnostic for a size that cannot be parsed. Its help text shows the sizes that can have been meant.
fn unit_error(node: &Node, field: &str, text: &str) -> Diagnostic {
    let (number, unit) = notation::split_unit(text);
    let number = notation::plain(number);

    let message = if number.is_none() || MEMORY_UNITS.iter().any(|(name, _)| *name == unit) {
        format!("{field}: {} is not a valid size", quote(text))
    } else if unit.is_empty() {
        format!("{field}: {} has no unit", quote(text))
    } else {
        format!("{field}: unknown unit {}", quote(unit))
    };

    let mut diagnostic = Diagnostic::new(Code::MemoryUnit, node.span, message)
        .why("valid units are Ki, Mi, Gi, Ti, Pi (powers of 1024), k, M, G, T, P (powers of 1000) and B");
    if unit == "m" {
        diagnostic = diagnostic.why("`m` would mean thousandths of a byte");
    }

    let forms: Vec<String> =
        intended_units(unit).into_iter().filter_map(|unit| with_bytes(number.as_deref()?, unit)).collect();
    if forms.is_empty() {
        return diagnostic.help("use a size such as `512Mi` or `1.5Gi`");
    }

    let verb = if unit.is_empty() { "add a unit:" } else { "use" };
    diagnostic.help(format!("{verb} {}", forms.join(" or ")))
}

/// Returns the units that `written` can stand for: `Gi` for `GiB`, but `Gi` and `G` for `gb`.
fn intended_units(written: &str) -> Vec<&'static str> {
    let lowercase = written.to_lowercase();
    match lowercase.as_str() {
        // A bare number is bytes in Kubernetes, but megabytes in Nomad and Slurm.
        "" => vec!["B", "Mi", "Gi"],
        "b" | "byte" | "bytes" => vec!["B"],
        unit => {
            let prefix = unit.strip_suffix('b').unwrap_or(unit);
            let is_intended = |name: &&str| {
                *name != "B"
                    && [*name, name.trim_end_matches('i')]
                        .iter()
                        .any(|name| name.eq_ignore_ascii_case(prefix))
            };
            MEMORY_UNITS.into_iter().map(|(name, _)| name).filter(is_intended).collect()
        }
    }
}

/// Formats a suggested size, followed by its number of bytes. Returns `None` if the size is invalid.
fn with_bytes(number: &str, unit: &str) -> Option<String> {
    let bytes = parse_memory(&format!("{number}{unit}"))?.ok().filter(|bytes| BYTES.contains(*bytes))?;
    let note = if unit == "B" { String::new() } else { format!(" ({} bytes)", with_separators(bytes)) };
    Some(format!("`{number}{unit}`{note}"))
}
