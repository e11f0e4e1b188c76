//! Row transformations. They are applied to columns in this order: `extract`, `lookup`, `mask`, `drop`, `rename`, `add`.
//!
//! - `extract` replaces HTML with its text.
//! - `lookup` appends columns from another table, joined by a key.
//! - `mask` replaces values with a keyed hash.
//! - `drop`, `rename` and `add` remove columns, rename them, and append constants.
//!
//! `Transformer::new` resolves the column names once, and reduces the last four steps to one `Origin` per
//! output column. For the columns `id, mail, tmp`, masking `mail` and dropping `tmp` gives
//! `Column(0), Masked(1)`.
//!
//! An *absent field* is a column that the current documents lack, but that is written as NULL because the
//! spec declares it or an earlier load had it.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fs;

use berth_transfer_spec::Store;
use berth_transfer_spec::cast::Cast;
use ring::hmac;

use super::lookup::LookupTable;
use crate::canonical::Canonical as _;
use crate::error::Error;
use crate::format::html;
use crate::format::json::read_scalar;
use crate::spec::TransferSpec;
use crate::spec::options::Transforms;
use crate::table::checkpoint::Settings;
use crate::table::column::{self, Column, Field, Kind};
use crate::table::rows::{self, Row};

/// The file in the spec directory that holds the key for `mask`.
const MASK_KEY_FILE: &str = "mask_key";
/// Length of a masked value before it is encoded, in bytes.
const MASK_BYTES: usize = 16;

/// Replaces values with their truncated HMAC-SHA256 (RFC 2104), so that tables can still be joined on them.
pub(super) struct Mask(hmac::Key);

impl Mask {
    /// A regular expression for the values that are no clear text.
    pub(super) const HASH_OR_EMPTY: &str = "^([0-9a-f]{32})?$";

    pub(super) fn is_hash(value: &str) -> bool {
        value.len() == 2 * MASK_BYTES && value.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    }

    /// Reads the key. Returns `None` if the spec masks nothing.
    pub(super) fn load(spec: &TransferSpec) -> Result<Option<Mask>, Error> {
        if spec.options.transforms.mask.is_empty() {
            return Ok(None);
        }

        let key = fs::read(spec.dir.join(MASK_KEY_FILE))
            .map_err(|error| Error::from_disk("read `mask_key`", &error))?;

        // A key from a file usually ends with a line break, and the same key from a secret does not.
        match key.trim_ascii_end() {
            [] => Err(Error::invalid("cannot mask values: `mask_key` is empty; use a long random value")),
            key => Ok(Some(Mask(hmac::Key::new(hmac::HMAC_SHA256, key)))),
        }
    }

    pub(super) fn hash(&self, value: &str) -> String {
        let signature = hmac::sign(&self.0, value.as_bytes());
        let mut with_prefix = rows::hex(&signature.as_ref()[..MASK_BYTES]);
        with_prefix.split_off("\\x".len())
    }
}

/// The source of an output column's values. An index counts the source's columns and then the looked-up ones.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    Column(usize),
    Masked(usize),
    Constant(String),
}

/// A row with a value that cannot be transformed, or that its column cannot hold.
#[derive(Debug)]
pub(super) struct BadRow {
    pub(super) row: Row,
    pub(super) reason: String,
}

/// Applies a spec's transformations to rows with fixed columns.
pub(super) struct Transformer<'a> {
    spec: &'a TransferSpec,
    /// Number of the source's columns, including absent fields.
    input_width: usize,
    /// The index and the original type of each column whose text is extracted.
    extracted: Vec<(usize, Column)>,
    /// The columns after `extract` and `lookup`.
    inputs: Vec<Column>,
    /// Each lookup, and the index of its join column.
    lookups: Vec<(LookupTable, usize)>,
    mask: Option<Mask>,
    /// The output columns.
    columns: Vec<Column>,
    origins: Vec<Origin>,
    /// The rows pass unchanged.
    is_identity: bool,
}

impl<'a> Transformer<'a> {
    /// Loads the lookup tables and the mask key.
    ///
    /// # Errors
    /// Returns an error if the spec names a column that does not exist, or the output has a name twice.
    pub(super) fn new(spec: &'a TransferSpec, source: &[Column]) -> Result<Transformer<'a>, Error> {
        let transforms = &spec.options.transforms;
        let mut columns = source.to_vec();

        let mut extracted = Vec::new();
        for (name, _) in &transforms.extract {
            let index = position(&columns, name)?;
            let text = derived_text(&columns[index]);
            extracted.push((index, std::mem::replace(&mut columns[index], text)));
        }

        let mut lookups = Vec::new();
        for lookup in &transforms.lookups {
            let by = position(&columns, &lookup.by)?;
            let table = LookupTable::load(spec, lookup, &columns[by])?;
            columns.extend_from_slice(&table.columns);
            lookups.push((table, by));
        }

        ensure_top_level(spec, &columns)?;
        let inputs = columns.clone();
        let origins = reshape(transforms, &mut columns)?;
        ensure_distinct(columns.iter().map(|column| column.name.as_str()))?;

        Ok(Transformer {
            spec,
            input_width: source.len(),
            extracted,
            inputs,
            lookups,
            mask: Mask::load(spec)?,
            columns,
            origins,
            is_identity: transforms.is_empty(),
        })
    }

    /// Returns the columns after the transformations.
    pub(super) fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// Gives a column a constant value, unless the source has it or the spec drops it.
    pub(super) fn supply(&mut self, name: &str, value: &str) {
        let constant = Origin::Constant(value.to_owned());
        match self.columns.iter().position(|column| column.name == name) {
            Some(index)
                if self.columns[index].field == Some(Field::Absent)
                    && matches!(self.origins[index], Origin::Column(_)) =>
            {
                self.origins[index] = constant
            }
            None if column::find(&self.inputs, name, false).is_none() => {
                self.columns.push(Column::text(name));
                self.origins.push(constant);
            }
            Some(_) | None => return,
        }
        self.is_identity = false;
    }

    /// Returns the index of the source's column from which an output column is derived, unless that is a constant.
    pub(super) fn source_of(&self, name: &str) -> Option<usize> {
        let position = self.columns.iter().position(|column| column.name == name)?;
        let (Origin::Column(mut index) | Origin::Masked(mut index)) = self.origins[position] else {
            return None;
        };

        // A lookup may be by a column of an earlier one.
        let mut start = self.inputs.len();
        for (table, by) in self.lookups.iter().rev() {
            start -= table.columns.len();
            if index >= start {
                index = *by;
            }
        }
        Some(index)
    }

    pub(super) fn absent_fields(&self) -> Vec<String> {
        let absent = self.inputs.iter().filter(|column| column.field == Some(Field::Absent));
        absent.map(|column| column.name.clone()).collect()
    }

    /// Like [`Transformer::columns`], with the types that were `inferred` for the source's columns.
    pub(super) fn typed_columns(&self, inferred: &[Option<Kind>]) -> Vec<Column> {
        let typed = |(column, origin): (&Column, &Origin)| {
            let kind = if let Origin::Column(index) = origin {
                inferred.get(*index).copied().flatten()
            } else {
                None
            };
            Column { kind: kind.unwrap_or(column.kind), ..column.clone() }
        };
        self.columns.iter().zip(&self.origins).map(typed).collect()
    }

    /// Transforms a row. It has no values for the absent fields, which come last.
    pub(super) fn apply(&self, mut row: Row) -> Result<Row, BadRow> {
        row.resize(self.input_width, None);
        if self.is_identity {
            return Ok(row);
        }

        let mut failure = None;
        for (index, column) in &self.extracted {
            match extract(column, row[*index].as_deref()) {
                Ok(text) => row[*index] = text,
                Err(cause) => failure = Some(format!("cannot extract text from `{}`: {cause}", column.name)),
            }
        }

        for (table, by) in &self.lookups {
            match content(&self.inputs[*by], row[*by].as_deref()).and_then(|key| table.get(&key)) {
                Some(values) => row.extend_from_slice(values),
                None => row.resize(row.len() + table.columns.len(), None),
            }
        }

        let value = |origin: &Origin| match *origin {
            Origin::Column(index) => row[index].take(),
            Origin::Masked(index) => {
                let mask = self.mask.as_ref()?;
                let plain = content(&self.inputs[index], row[index].as_deref())?;
                Some(mask.hash(&plain))
            }
            Origin::Constant(ref value) => Some(value.clone()),
        };

        // Finish the transformations even after a failure. A rejected row is written to a file, which must
        // not reveal the values that are to be masked.
        let row = self.origins.iter().map(value).collect();
        match failure {
            None => Ok(row),
            Some(reason) => Err(BadRow { row, reason }),
        }
    }

    /// Forgets the counts, before the source is read again.
    pub(super) fn reset(&mut self) {
        self.counters().for_each(|count| *count = 0);
    }

    /// Returns the number of unmatched rows of each lookup.
    pub(super) fn counters(&mut self) -> impl Iterator<Item = &mut u64> {
        self.lookups.iter_mut().map(|(table, _)| table.unmatched.get_mut())
    }

    /// Reports the rows that a lookup did not match.
    pub(super) fn report(&self) {
        self.lookups.iter().for_each(|(table, _)| table.report(&self.spec.report));
    }
}

/// Applies `mask`, `drop`, `rename` and `add` to `columns`, and returns the origin of each resulting column.
fn reshape(transforms: &Transforms, columns: &mut Vec<Column>) -> Result<Vec<Origin>, Error> {
    let mut origins: Vec<Origin> = (0..columns.len()).map(Origin::Column).collect();
    for name in &transforms.mask {
        let index = position(columns, name)?;
        origins[index] = Origin::Masked(index);
        columns[index] = derived_text(&columns[index]);
    }

    for name in &transforms.drop {
        let index = position(columns, name)?;
        origins.remove(index);
        // The rest of a primary key would not be unique.
        if columns.remove(index).key_position.is_some() {
            columns.iter_mut().for_each(|column| column.key_position = None);
        }
    }

    // All names are checked before any is changed, so that two columns can swap theirs.
    for (old, _) in &transforms.rename {
        position(columns, old)?;
    }
    for column in columns.iter_mut() {
        column.name = renamed(transforms, &column.name).to_owned();
    }

    for (name, value) in &transforms.add {
        columns.push(Column::text(name));
        origins.push(Origin::Constant(value.clone()));
    }

    Ok(origins)
}

/// Returns a column for text that is made from the values of another.
fn derived_text(column: &Column) -> Column {
    let Column { is_required, key_position, field, .. } = *column;
    Column { is_required, key_position, field, ..Column::text(&column.name) }
}

/// Returns the plain form of a value, so that masks and lookups do not depend on its column's type.
///
/// This removes the padding of `CHAR(n)`. It also removes the quotes around a string in a field of mixed
/// types, whose values are encoded as JSON.
fn content<'v>(column: &Column, value: Option<&'v str>) -> Option<Cow<'v, str>> {
    let value = value?;
    match column.kind {
        Kind::Char(_) => Some(value.trim_end_matches(' ').into()),
        _ if column.has_mixed_types() => match read_scalar(value) {
            Ok(text) => text.map(Cow::Owned),
            Err(_) => Some(value.into()),
        },
        _ => Some(value.into()),
    }
}

/// Returns the text of a value that is HTML, or the reason why it has none.
fn extract(column: &Column, value: Option<&str>) -> Result<Option<String>, String> {
    let Some(value) = value else { return Ok(None) };
    let markup = match column.kind {
        Kind::Bytes => Some(html::decode(&rows::bytes(value).unwrap_or_default())?),
        Kind::Json | Kind::Array if value.starts_with(['{', '[']) => {
            return Err("it is an object or an array; select the string in a `query`".to_owned());
        }
        Kind::Json => read_scalar(value)?,
        _ => Some(value.to_owned()),
    };
    markup.as_deref().map(html::to_text).transpose()
}

/// Rejects masking or dropping a name such as `user.mail` if `user` is a JSON column and the destination is a
/// search index. There, the name also denotes the field nested in `user`, which would be copied unchanged.
fn ensure_top_level(spec: &TransferSpec, columns: &[Column]) -> Result<(), Error> {
    if !Store::of(&spec.to).is_some_and(Store::is_index) {
        return Ok(());
    }

    let Transforms { mask, drop, .. } = &spec.options.transforms;
    let is_nested = |path: &&String| {
        let mut parents =
            path.match_indices('.').filter_map(|(dot, _)| column::find(columns, &path[..dot], false));
        parents.any(|parent| parent.kind == Kind::Json)
    };
    let Some(path) = mask.iter().chain(drop).find(is_nested) else { return Ok(()) };
    Err(Error::invalid(format!("cannot transform `{path}`: only top-level fields can be masked or dropped")))
}

/// Describes the transformations and casts. The values of `add` are left out, because they often name the run.
///
/// A stream stores this description with its position, so that a later run notices if the settings have
/// changed.
pub(crate) fn settings(spec: &TransferSpec) -> Result<Settings, Error> {
    settings_for(spec, |_| true)
}

/// Like [`settings`], without the transformations that have no effect on rows which have only some of the source's
/// columns.
pub(crate) fn settings_for(
    spec: &TransferSpec,
    has_column: impl Fn(&str) -> bool,
) -> Result<Settings, Error> {
    let Transforms { extract, lookups, mask, drop, rename, add } = &spec.options.transforms;
    // Identify the mask key without revealing it, by masking a fixed text.
    let key = Mask::load(spec)?.map(|mask| mask.hash(MASK_KEY_FILE)).unwrap_or_default();
    let mut settings = Settings::default();
    let Settings { transforms, losses } = &mut settings;

    let applies = |name: &String| has_column(name) || lookups.iter().any(|lookup| lookup.take.contains(name));
    for (name, _) in extract.iter().filter(|(name, _)| applies(name)) {
        transforms.insert(format!("`extract {name}`"));
    }
    for lookup in lookups.iter().filter(|lookup| applies(&lookup.by)) {
        transforms.insert(format!("`lookup {} by {}`", lookup.take.join(","), lookup.by));
    }
    for name in mask.iter().filter(|name| applies(name)) {
        transforms.insert(format!("`mask {name}` with the key {key:.8}"));
    }
    for (old, new) in rename.iter().filter(|(old, _)| applies(old)) {
        transforms.insert(format!("`rename {old}={new}`"));
    }
    transforms.extend(add.iter().map(|(name, _)| format!("`add {name}`")));

    losses.extend(drop.iter().map(|name| format!("`drop {name}`")));
    losses.extend(spec.options.casts.iter().map(|(name, cast)| describe_cast(name, cast)));
    Ok(settings)
}

/// Describes, as [`settings`] does, every cast that has some of the rules of one of the spec's. The spec still
/// permits what such a cast has done.
pub(crate) fn narrower_casts(spec: &TransferSpec) -> HashSet<String> {
    const RULES: u8 = 6;

    let mut descriptions = HashSet::new();
    for (name, cast) in &spec.options.casts {
        for subset in 0..(1_u8 << RULES) {
            let keeps = |rule: u8| subset & (1 << rule) != 0;
            let narrower = Cast {
                excess: cast.excess.filter(|_| keeps(0)),
                zone: cast.zone.clone().filter(|_| keeps(1)),
                format: cast.format.clone().filter(|_| keeps(2)),
                zero_date_to_null: cast.zero_date_to_null && keeps(3),
                strip_nul: cast.strip_nul && keeps(4),
                nonzero_is_true: cast.nonzero_is_true && keeps(5),
            };
            descriptions.insert(describe_cast(name, &narrower));
        }
    }
    descriptions
}

fn describe_cast(name: &str, cast: &Cast) -> String {
    let digest = blake3::hash(cast.canonical().as_bytes()).to_string();
    format!("`cast {name}` with the rules {digest:.8}")
}

fn position(columns: &[Column], name: &str) -> Result<usize, Error> {
    columns.iter().position(|column| column.name == name).ok_or_else(|| {
        Error::invalid(format!(
            "column `{name}` not found; available columns: {}",
            column::names(columns).join(", ")
        ))
    })
}

/// Returns a column's name after renaming.
pub(super) fn renamed<'n>(transforms: &'n Transforms, name: &'n str) -> &'n str {
    transforms.rename.iter().find(|(old, _)| old == name).map_or(name, |(_, new)| new)
}

/// Returns a column's name before renaming.
pub(super) fn original<'n>(transforms: &'n Transforms, name: &'n str) -> &'n str {
    transforms.rename.iter().find(|(_, new)| new == name).map_or(name, |(old, _)| old)
}

pub(super) fn ensure_distinct<'n>(names: impl IntoIterator<Item = &'n str>) -> Result<(), Error> {
    let mut seen = HashSet::new();
    match names.into_iter().find(|name| !seen.insert(*name)) {
        Some(name) => Err(Error::invalid(format!("duplicate column `{name}` in the output"))),
        None => Ok(()),
    }
}

/// Infers the source's columns from the destination's `columns` by reversing the transformations.
pub(super) fn source_columns(transforms: &Transforms, columns: &[Column], ignores_case: bool) -> Vec<Column> {
    let source_name = |column: &Column| {
        let rename = transforms
            .rename
            .iter()
            .find(|(_, new)| column::find(columns, new, ignores_case) == Some(column));
        rename.map_or(&column.name, |(old, _)| old).clone()
    };

    let is_added = |name: &str| transforms.add.iter().any(|(added, _)| added == name);
    let is_looked_up = |name: &String| transforms.lookups.iter().any(|lookup| lookup.take.contains(name));
    let kept = columns.iter().filter(|column| !is_added(&column.name));
    let mut sources: Vec<Column> =
        kept.map(|column| Column { name: source_name(column), ..column.clone() }).collect();

    for other in transforms.drop.iter().chain(transforms.lookups.iter().map(|lookup| &lookup.by)) {
        if !sources.iter().any(|column| column.name == *other) {
            sources.push(Column::text(other));
        }
    }
    sources.retain(|column| !is_looked_up(&column.name));
    sources
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::options::Options;

    #[test]
    fn applies_transformations_in_fixed_order() {
        let dir = tempfile::tempdir().unwrap();
        let regions = dir.path().join("regions.csv");
        fs::write(&regions, "region,country\n1,NL\n").unwrap();
        // Test case 2 of RFC 4231.
        fs::write(dir.path().join(MASK_KEY_FILE), "Jefe\n").unwrap();
        let mail = "what do ya want for nothing?";
        let hash = "5bdcc146bf60754e6a042426089575c7";

        let tree = serde_json::json!({ "rows": {
            "lookup": [{ "from": regions, "by": "region", "take": ["country"] }],
            "mask": ["mail"],
            "drop": ["region"],
            "rename": { "country": "land" },
            "add": { "day": "2026-01-31" },
        } });
        let options = Options::from_tree(&serde_json::from_value(tree).unwrap()).unwrap();
        let spec = TransferSpec { options, dir: dir.path().to_owned(), ..TransferSpec::default() };

        let transformer = Transformer::new(&spec, &["mail", "region"].map(Column::text)).unwrap();
        let row = |values: &[&str]| values.iter().map(|value| Some((*value).to_owned())).collect::<Row>();
        assert_eq!(column::names(transformer.columns()), ["mail", "land", "day"]);
        assert_eq!(transformer.apply(row(&[mail, "1"])).unwrap(), row(&[hash, "NL", "2026-01-31"]));

        let error = |names: &[&str]| {
            let columns: Vec<Column> = names.iter().copied().map(Column::text).collect();
            Transformer::new(&spec, &columns).err().unwrap().message
        };
        assert!(error(&["a", "b"]).contains("`region` not found; available columns: a, b"));
        assert!(error(&["mail", "region", "day"]).contains("duplicate column `day`"));
    }
}
