//! Converts between JSON arrays and PostgreSQL's array literals, such as `{1,NULL,"a b"}` (section 8.15.6 of
//! its manual).

use serde_json::value::RawValue;

use crate::table::column::{Column, Kind};

/// Maximum number of dimensions of an array in PostgreSQL.
const MAX_DIMENSIONS: usize = 6;

/// Converts a literal to JSON. Returns `None` if JSON cannot express it, because it has explicit bounds or an
/// unusual delimiter.
pub(super) fn to_json(literal: &str, column: &Column) -> Option<Vec<u8>> {
    let has_semicolons = column.native_type.as_ref().is_some_and(|(_, name)| name.contains("box"));
    if !literal.starts_with('{') || has_semicolons {
        return None;
    }
    // JSON elements stay strings, or their arrays and nulls could not be told from the outer array's.
    let kind = column.element.filter(|kind| *kind != Kind::Json).unwrap_or(Kind::Text(None));
    let (mut json, mut rest) = (Vec::new(), literal);
    while let Some(first) = rest.bytes().next() {
        if let Some((_, punctuation)) =
            [(b'{', b'['), (b'}', b']'), (b',', b',')].iter().find(|pair| pair.0 == first)
        {
            json.push(*punctuation);
            rest = &rest[1..];
        } else if first == b'"' {
            let element;
            (element, rest) = unquote(&rest[1..])?;
            kind.to_json(&element, &mut json);
        } else {
            let element;
            (element, rest) = rest.split_at(rest.find([',', '}'])?);
            if element == "NULL" { json.extend_from_slice(b"null") } else { kind.to_json(element, &mut json) }
        }
    }
    Some(json)
}

/// Splits the text after an opening quote into the element and what follows its closing quote.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut element, mut characters) = (String::new(), text.chars());
    loop {
        match characters.next()? {
            '"' => return Some((element, characters.as_str())),
            '\\' => element.push(characters.next()?),
            other => element.push(other),
        }
    }
}

/// Converts a JSON array to a literal.
pub(super) fn from_json(array: &RawValue, column: &Column) -> Result<String, String> {
    let mut literal = String::new();
    append(array, MAX_DIMENSIONS, &mut literal)
        .map_err(|reason| format!("in `{}`, {reason}", column.name))?;
    Ok(literal)
}

fn append(value: &RawValue, dimensions_left: usize, into: &mut String) -> Result<(), String> {
    if !value.get().starts_with('[') {
        match super::read_scalar(value)? {
            None => into.push_str("NULL"),
            Some(text) => into.extend(["\"", &text.replace('\\', "\\\\").replace('"', "\\\""), "\""]),
        }
        return Ok(());
    }
    let too_deep = || format!("an array has more than {MAX_DIMENSIONS} dimensions");
    let dimensions_left = dimensions_left.checked_sub(1).ok_or_else(too_deep)?;
    let elements: Vec<&RawValue> = serde_json::from_str(value.get()).map_err(|error| error.to_string())?;
    into.push('{');
    for (index, element) in elements.into_iter().enumerate() {
        into.extend((index > 0).then_some(','));
        append(element, dimensions_left, into)?;
    }
    into.push('}');
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_in_both_directions() {
        for (element, literal, json, back) in [
            (Kind::Int(4), "{{1,NULL},{3,4}}", "[[1,null],[3,4]]", r#"{{"1",NULL},{"3","4"}}"#),
            (Kind::Text(None), r#"{"NULL","a\"},",é}"#, r#"["NULL","a\"},","é"]"#, r#"{"NULL","a\"},","é"}"#),
            (Kind::Json, "{[1]}", r#"["[1]"]"#, r#"{"[1]"}"#),
            (Kind::Bool, "{}", "[]", "{}"),
        ] {
            let column = Column { kind: Kind::Array, element: Some(element), ..Column::text("a") };
            assert_eq!(to_json(literal, &column).unwrap(), json.as_bytes());
            assert_eq!(from_json(serde_json::from_str(json).unwrap(), &column).unwrap(), back);
            assert_eq!(to_json("[0:0]={1}", &column), None);
        }
    }
}
