//! Templates in which each `§` stands for a variable.

use berth_substitution::{Error, Origin, Part, Segment, Shape, Syntax, Value, substitute};

pub(crate) const SHELL: Syntax = Syntax::Shell { scope: 0 };

pub(crate) fn text(text: &str) -> Value {
    let items = vec![text.to_owned()];
    Value {
        variable: "params.v".to_owned(),
        items,
        shape: Shape::Single,
        origin: Origin::Free,
        was_code: false,
    }
}

pub(crate) fn list(items: &[&str], shape: Shape) -> Value {
    Value { items: items.iter().map(|item| (*item).to_owned()).collect(), shape, ..text("") }
}

/// Returns a template's segments, with the values in turn.
pub(crate) fn segments(template: &str, values: &[Value]) -> Vec<Segment> {
    let mut segments = Vec::new();
    let mut values = values.iter().cycle();
    for (position, piece) in template.split('§').enumerate() {
        if position > 0 {
            segments.extend(values.next().cloned().map(Segment::Value));
        }
        if !piece.is_empty() {
            segments.push(Segment::Text(piece.to_owned()));
        }
    }
    segments
}

pub(crate) fn render(syntax: Syntax, template: &str, values: &[Value]) -> Result<String, Error> {
    let parts = substitute(syntax, &segments(template, values))?;
    let [Part::Text(text)] = parts.as_slice() else { panic!("a secret has appeared in {parts:?}") };
    Ok(text.clone())
}

/// Renders a template in which every variable is the same secret, and fills that in as a node does.
pub(crate) fn render_secret(syntax: Syntax, template: &str, secret: &str) -> String {
    let hide = |segment| match segment {
        Segment::Value(_) => Segment::Secret { name: "key".to_owned(), is_raw: false },
        other => other,
    };
    let reveal = |part| match part {
        Part::Text(text) => text,
        Part::Secret { escape, .. } => escape.map_or(secret.to_owned(), |escape| escape.apply(secret)),
    };

    let segments = Vec::from_iter(segments(template, &[text("")]).into_iter().map(hide));
    substitute(syntax, &segments).expect("a secret is never refused").into_iter().map(reveal).collect()
}

/// Checks rows of a template, a value, and the result.
#[track_caller]
pub(crate) fn assert_results(syntax: Syntax, rows: &[[&str; 3]]) {
    for [template, value, expected] in rows {
        assert_eq!(render(syntax, template, &[text(value)]).as_deref(), Ok(*expected), "{template}");
    }
}

/// Checks rows of a template and a value.
#[track_caller]
pub(crate) fn assert_refused(syntax: Syntax, rows: &[[&str; 2]]) {
    for [template, value] in rows {
        let result = render(syntax, template, &[text(value)]);
        assert!(result.is_err(), "{template} with {value:?} gave {result:?}");
    }
}
