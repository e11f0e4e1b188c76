//! Inputs, outputs and windows. Each has a short string form and a map form with more options.

use berth_types::job_spec::template::Piece;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Input, Output, Uri};
use berth_types::time::window::Size;
use serde_json::{Value, json};

use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::fields::{InputFields, OutputFields, WindowFields};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::template::TemplateText;
use crate::shape::text::SizeWord;
use crate::syntax::tree::{self, Node};

/// Reads a location. A window variable that lacks its `$` is rejected, because it would silently be part of the name.
pub(crate) fn read_location(node: &Node, reader: &mut Reader<'_>) -> Option<Template> {
    let TemplateText(template) = TemplateText::read(node, reader)?;
    if template.pieces().iter().filter_map(Piece::text).any(|text| text.contains("{window:")) {
        let error = reader.invalid_value(node.span, "a variable starts with `$`");
        return reader.reject(error.help("write `${window:...}`"));
    }
    Some(template)
}

#[derive(Debug, Clone)]
pub(crate) struct UriText(pub(crate) Uri);

impl Shape for UriText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let uri = Uri(read_location(node, reader)?);
        let text = uri.to_string();
        let has_braces = uri.0.pieces().iter().filter_map(Piece::text).any(|text| text.contains('{'));
        let braces = || {
            has_braces.then(|| "contains braces that are not a variable; use `${window:%Y/%m/%d}`".to_owned())
        };
        match uri.validation_error().or_else(braces) {
            Some(error) => {
                reader.reject(reader.invalid_value(node.span, format!("{} {error}", quote(&text))))
            }
            None => Some(UriText(uri)),
        }
    }

    fn schema() -> Value {
        TemplateText::schema()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct InputShape(pub(crate) Input);

impl Shape for InputShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(InputShape(Input::new(UriText::read(node, reader)?.0)));
        }
        let fields = InputFields::read(node, reader)?;
        Some(InputShape(Input {
            uri: fields.uri.value()?.0.clone(),
            from: fields.from.value().map(|name| name.0.clone()).unwrap_or_default(),
            lookback: u32::try_from(fields.lookback.value()?.0).ok()?,
            optional: fields.optional.value()?.0,
        }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [UriText::schema(), InputFields::schema()] })
    }
}

#[derive(Debug, Clone)]
pub(crate) struct OutputShape(pub(crate) Output);

impl Shape for OutputShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(OutputShape(Output::new(UriText::read(node, reader)?.0)));
        }
        let fields = OutputFields::read(node, reader)?;
        let readers = fields.readers.value().into_iter().flat_map(|names| &names.0);
        Some(OutputShape(Output {
            uri: fields.uri.value()?.0.clone(),
            readers: readers.map(|name| name.value.0.clone()).collect(),
            shared: fields.shared.value()?.0,
        }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [UriText::schema(), OutputFields::schema()] })
    }
}

/// The `window` field: `day`, or `{ size: day, timezone: Europe/Berlin }`.
#[derive(Debug)]
pub(crate) struct WindowShape {
    pub(crate) size: Size,
    pub(crate) timezone: Option<String>,
}

impl Shape for WindowShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if !matches!(node.value, tree::Value::Map(_)) {
            return Some(WindowShape { size: SizeWord::read(node, reader)?.0, timezone: None });
        }

        let fields = WindowFields::read(node, reader)?;
        let size = fields.size.value()?.0;
        if let Some(zone) = fields.timezone.valid()
            && !size.has_zone()
        {
            let diagnostic =
                reader.invalid_value(zone.span, "minute and hour windows always use UTC; remove `timezone`");
            return reader.reject(diagnostic.why(
                "in other time zones, a DST transition can repeat an hour, which would give two windows the \
            same name",
            ));
        }
        Some(WindowShape { size, timezone: fields.timezone.value().map(|zone| zone.0.clone()) })
    }

    fn schema() -> Value {
        json!({ "oneOf": [SizeWord::schema(), WindowFields::schema()] })
    }
}

#[derive(Debug)]
pub(crate) struct ZoneName(String);

impl Shape for ZoneName {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let name = reader.string(node, "a time zone")?;
        match berth_calendar::time_zone(name) {
            Ok(zone) => Some(ZoneName(zone.iana_name().unwrap_or(name).to_owned())),
            Err(error) => {
                reader.reject(Diagnostic::new(error.code, node.span, error.message).maybe_help(error.help))
            }
        }
    }

    fn schema() -> Value {
        json!({ "type": "string" })
    }
}
