//! Single values in the form of specs.

use berth_types::job_spec::template::Template;

use crate::quote::quoted;
use crate::shape::amount::MEMORY_UNITS;

/// Formats an amount of memory in the largest unit that gives a whole number.
pub fn bytes(amount: u64) -> String {
    let (unit, size) = MEMORY_UNITS
        .iter()
        .filter(|(unit, _)| unit.ends_with('i'))
        .find(|(_, size)| amount != 0 && amount.is_multiple_of(*size))
        .copied()
        .unwrap_or(("B", 1));
    format!("{}{unit}", amount / size)
}

/// Formats thousandths as a decimal number.
pub fn milli(amount: u64) -> String {
    let text = format!("{}.{:03}", amount / 1000, amount % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

pub(super) fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Fields as a map on one line.
pub(super) fn map(fields: impl IntoIterator<Item = String>) -> String {
    format!("{{ {} }}", Vec::from_iter(fields).join(", "))
}

pub(super) fn template(template: &Template) -> String {
    quoted(&template.to_string())
}

pub(super) fn plain_or_quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_lowercase() || c == '_') { word.to_owned() } else { quoted(word) }
}

/// A field with a list of texts, unless there are none.
pub(super) fn texts(field: &str, texts: &[String]) -> Option<String> {
    (!texts.is_empty()).then(|| format!("{field}: {}", list(texts.iter().map(|text| quoted(text)))))
}
