//! Adds the fields that a schema lacks. Solr's own field guessing goes by the first batch, and makes every field
//! multivalued.

use std::collections::BTreeMap;

use super::fit::check_name;
use super::flatten::flatten;
use crate::error::{Error, Kind};
use crate::spec::options::Options;
use crate::store::rows::search::index::original::Original;
use crate::store::rows::search::index::shape::{Shape, Type};
use crate::store::rows::search::index::spool::Spool;
use crate::store::rows::search::solr::{NewField, Schema, Solr};

/// Maximum number of fields that a transfer adds. More suggest an object whose keys are data.
const MAX_NEW_FIELDS: usize = 1_000;

/// What is known about the values of a flat field.
#[derive(Default)]
struct Observed {
    shape: Shape,
    is_list: bool,
}

/// Defines the fields that the documents need. `options` has the field types that the spec chooses, `original` those
/// of an index that is copied, and `columns` the types that the source declares.
///
/// # Errors
/// Returns an error if `types` contradicts the schema or names an unknown field, or the schema cannot be edited.
pub(super) fn extend(
    solr: &Solr,
    schema: &mut Schema,
    options: &Options,
    original: &Original,
    columns: &Shape,
    spool: &mut Spool,
) -> Result<(), Error> {
    let types = &options.types;
    let chosen =
        |name: &str| types.iter().find(|(known, _)| known == name).map(|(_, chosen)| chosen.as_str());
    let mut observed = observe(solr, spool, |name| schema.field(name).is_none())?;

    // A column needs its field even if it has only NULLs.
    for (name, column) in columns.fields() {
        let has_type = column.declared().is_some() || chosen(name).is_some();
        if has_type && schema.field(name).is_none() {
            observed.entry(name.clone()).or_default();
        }
    }

    let mut fields = Vec::new();
    for (name, values) in &observed {
        // The rows that use an invalid name are rejected when they are checked.
        if check_name(name).is_err() {
            continue;
        }

        let declared = columns.fields().get(name).and_then(Shape::declared);
        let (copied_type, copied_is_list) = original.solr_type(options, name).unzip();
        let type_name =
            chosen(name).or(copied_type).or_else(|| values.shape.resolve(declared).map(default_type));
        if let Some(type_name) = type_name {
            fields.push(NewField {
                name,
                type_name,
                is_list: values.is_list || copied_is_list == Some(true),
            });
        }
    }

    if !columns.fields().is_empty() {
        check_types(schema, &fields, types)?;
    }
    if !fields.is_empty() {
        *schema = solr.add_fields(&fields)?;
    }
    Ok(())
}

/// Collects the values of the fields for which `is_missing` is true.
fn observe(
    solr: &Solr,
    spool: &mut Spool,
    is_missing: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, Observed>, Error> {
    let mut fields = BTreeMap::<String, Observed>::new();
    spool.for_each(|record, _| {
        for (name, values) in flatten(&record.document).into_iter().filter(|(name, _)| is_missing(name)) {
            if fields.len() == MAX_NEW_FIELDS && !fields.contains_key(&name) {
                let cause = format!(
                    "the documents have more than {MAX_NEW_FIELDS} new fields, such as `{name}`; define a dynamic \
                     field for them, or use `drop`"
                );
                return Err(solr.error(Kind::Invalid, "add fields to", cause));
            }

            let field = fields.entry(name).or_default();
            field.is_list |= values.is_list;
            for value in &values.scalars {
field.shape.add_scalar(value);
}
        }
        Ok(())
    })?;
    Ok(fields)
}

/// Checks that each entry of `types` either agrees with the schema or applies to a new field.
fn check_types(schema: &Schema, new: &[NewField<'_>], types: &[(String, String)]) -> Result<(), Error> {
    for (name, chosen) in types {
        let cause = match schema.field(name) {
            Some(field) if field.type_name != *chosen => {
                format!("it has the type `{}`; change the schema, or use a new collection", field.type_name)
            }
            None if new.iter().all(|field| field.name != name) => {
                "the documents have no such field".to_owned()
            }
            _ => continue,
        };
        return Err(Error::invalid(format!("cannot apply `types` to `{name}`: {cause}")));
    }
    Ok(())
}

/// Returns the name of a field type in Solr's `_default` configset.
fn default_type(found: Type) -> &'static str {
    match found {
        Type::Boolean => "boolean",
        Type::Long => "plong",
        Type::Double => "pdouble",
        Type::Date | Type::DateNanos => "pdate",
        Type::Keyword | Type::BigInteger => "string",
        Type::Binary => "binary",
        Type::Text | Type::Object | Type::Opaque => "text_general",
    }
}
