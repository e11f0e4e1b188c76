//! Object layouts and the `object!` macro. A layout lists the fields of one kind of map, with their types,
//! defaults and documentation. The parser, suggestions, JSON Schema and reference page are derived from the
//! layouts.

use std::fmt::Debug;

use serde_json::{Value, json};

use crate::diagnostic::wording::nearest;
use crate::reader::{CheckedMap, Reader};

/// Ends the documentation of a field that expands variables.
pub(crate) const EXPANDS: &str = "Expands variables.";

/// One field of a layout.
#[derive(Debug, Clone)]
pub(crate) struct Field {
    /// The key as written in a spec.
    pub(crate) name: &'static str,
    /// Documentation, one entry per line.
    pub(crate) doc: &'static [&'static str],
    pub(crate) presence: Presence,
    /// The default value, as source text that is parsed if the field is absent.
    pub(crate) default: Option<&'static str>,
    /// True if any variable can be used in the field's strings. `tests/properties/variables.rs` checks it.
    pub(crate) expands: bool,
    pub(crate) also_in: Option<Scope>,
    /// Common incorrect names for the field, used for suggestions.
    pub(crate) aka: &'static [&'static str],
    pub(crate) schema: &'static dyn Schema,
}

/// Where else a field of a job or a task is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The field is valid in a `kind: Service`. If it is a task field, it is also valid in a job's `services`.
    Service,
    /// The field is valid in a job's `services`, but not in a `kind: Service`.
    RunService,
}

/// The source of a value's JSON Schema.
pub(crate) trait Schema: Debug + Sync {
    fn to_json(&self) -> Value;
}

impl Schema for fn() -> Value {
    fn to_json(&self) -> Value {
        self()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Required,
    Optional,
    /// The field selects an executor. Exactly one such field must be set.
    Executor,
    /// An executor for Berth's own tests, which the schema, the reference and messages omit.
    Hidden,
}

/// The fields of one kind of map.
#[derive(Debug)]
pub(crate) struct Layout {
    /// Name of the map in messages.
    pub(crate) title: &'static str,
    /// Documentation, one entry per line.
    pub(crate) doc: &'static [&'static str],
    /// The fields, in their recommended order.
    pub(crate) fields: &'static [Field],
    /// Schema of additional properties, or `None` if they are not allowed.
    pub(crate) other: Option<fn() -> Value>,
}

/// A map with a fixed layout.
pub(crate) trait Object {
    const LAYOUT: Layout;

    /// Reads the fields from a map whose keys have been checked, possibly against a layout that combines several.
    fn from_map(map: &CheckedMap<'_>, reader: &mut Reader<'_>) -> Self;
}

impl Field {
    /// Returns the documentation as a single line.
    pub(crate) fn summary(&self) -> String {
        join_lines(self.doc)
    }

    /// Returns the text for the reference and the schema.
    pub(crate) fn description(&self) -> String {
        if self.expands { format!("{} {EXPANDS}", self.summary()) } else { self.summary() }
    }

    /// Returns an example value for the field: its schema's constant or first enum value, if any.
    pub(crate) fn example(&self) -> Option<String> {
        let schema = self.schema.to_json();
        let only = schema.get("const").or_else(|| schema.get("enum")?.get(0))?;
        only.as_str().map(ToOwned::to_owned)
    }

    fn schema(&self) -> Value {
        let mut schema = self.schema.to_json();
        schema["description"] = self.description().into();
        if let Some(default) = self.default
            && default != "{}"
        {
            schema["default"] = default_to_json(default);
        }
        schema
    }
}

impl Layout {
    pub(crate) fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    /// Returns the names of the fields with the given presence.
    pub(crate) fn names(&self, presence: Presence) -> impl Iterator<Item = &'static str> {
        self.fields.iter().filter(move |field| field.presence == presence).map(|field| field.name)
    }

    pub(crate) fn all_names(&self) -> impl Iterator<Item = &'static str> {
        self.public_fields().map(|field| field.name)
    }

    pub(crate) fn public_fields(&self) -> impl Iterator<Item = &'static Field> + use<> {
        self.fields.iter().filter(|field| field.presence != Presence::Hidden)
    }

    /// Returns true if the layout allows extra keys and `key` does not look like a misspelled field.
    pub(crate) fn allows_other(&self, key: &str) -> bool {
        self.other.is_some() && self.suggest(key).is_none()
    }

    /// Returns the field that lists `key` among its common incorrect names.
    pub(crate) fn synonym(&self, key: &str) -> Option<&'static str> {
        let lower = key.to_lowercase();
        self.fields.iter().find(|field| field.aka.contains(&lower.as_str())).map(|field| field.name)
    }

    /// Returns the field that an unknown key was most likely meant to be. If extra keys are allowed, short
    /// names are not fuzzy-matched, so that `gpu` is not mistaken for `cpu`.
    pub(crate) fn suggest(&self, key: &str) -> Option<&'static str> {
        let lower = key.to_lowercase();
        let candidates = self
            .public_fields()
            .filter(|field| self.other.is_none() || field.name.len() >= 5 || field.name == lower);
        self.synonym(key).or_else(|| nearest(key, candidates.map(|field| field.name)))
    }

    /// Returns the documentation as a single line.
    pub(crate) fn summary(&self) -> String {
        join_lines(self.doc)
    }

    pub(crate) fn schema(&self) -> Value {
        let properties: serde_json::Map<String, Value> =
            self.public_fields().map(|field| (field.name.to_owned(), field.schema())).collect();
        let mut schema = json!({
            "type": "object",
            "description": self.summary(),
            "properties": properties,
            "additionalProperties": self.other.map_or(Value::Bool(false), |other| other()),
        });

        let required: Vec<&str> = self.names(Presence::Required).collect();
        if !required.is_empty() {
            schema["required"] = required.into();
        }

        // Exactly one of the fields that select an executor must be set.
        let executors: Vec<Value> =
            self.names(Presence::Executor).map(|name| json!({ "required": [name] })).collect();
        if !executors.is_empty() {
            schema["oneOf"] = executors.into();
        }
        schema
    }
}

/// Converts the source text of a default value to a JSON integer, boolean or string.
fn default_to_json(text: &str) -> Value {
    if let Ok(number) = text.parse::<i64>() {
        return number.into();
    }
    if let Ok(flag) = text.parse::<bool>() {
        return flag.into();
    }
    text.into()
}

fn join_lines(doc: &[&str]) -> String {
    doc.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}

/// Defines the layout of a map, with one row per field:
///
/// ```text
/// /// User documentation.
/// presence name [as "key"]: Shape [= "default"] [, with Variables] [, in Scope] [, aka "incorrect name"]*;
/// ```
///
/// Also generates a struct with a [`Slot`](crate::reader::Slot) for each field. Each field is parsed by its
/// [`Shape`](crate::shape::Shape).
macro_rules! object {
    (
        $(#[doc = $about:literal])+
        $name:ident, $title:literal $(, others $other:ty)? {
            $(
                $(#[doc = $doc:literal])+
                $presence:ident $field:ident $(as $key:literal)? : $shape:ty $(= $default:literal)?
                    $(, with $variables:ident)? $(, in $scope:ident)? $(, aka $aka:literal)*;
            )+
        }
    ) => {
        $(#[doc = $about])+
        #[derive(Debug, Default)]
        #[allow(dead_code, reason = "some fields are only validated, and few maps allow extra keys")]
        pub(crate) struct $name {
            $($(#[doc = $doc])+ pub(crate) $field: $crate::reader::Slot<$shape>,)+
            /// Entries whose keys are not known fields.
            pub(crate) others: Vec<(String, $crate::reader::Spanned<object!(@other $($other)?)>)>,
            /// True if a field that seems to be missing may only be misspelled, or may come after
            /// a syntax error.
            pub(crate) incomplete: bool,
        }

        impl $crate::reader::object::Object for $name {
            const LAYOUT: $crate::reader::object::Layout = $crate::reader::object::Layout {
                title: $title,
                doc: &[$($about),+],
                fields: &[$($crate::reader::object::Field {
                    name: object!(@key $field $($key)?),
                    doc: &[$($doc),+],
                    presence: object!(@presence $presence),
                    default: object!(@option $($default)?),
                    expands: object!(@expands $($variables)?),
                    also_in: object!(@option $($crate::reader::object::Scope::$scope)?),
                    aka: &[$($aka),*],
                    schema: &(<$shape as $crate::shape::Shape>::schema as fn() -> serde_json::Value),
                }),+],
                other: object!(@option $(<$other as $crate::shape::Shape>::schema)?),
            };

            fn from_map(map: &$crate::reader::CheckedMap<'_>, reader: &mut $crate::reader::Reader<'_>) -> Self {
                let mut fields = Self::LAYOUT.fields.iter();
                let mut field = || fields.next().expect("the layout has an entry for each field");
                $name {
                    $($field: reader.slot(map, field()),)+
                    others: reader.others(map),
                    incomplete: map.incomplete,
                }
            }
        }

        impl $crate::shape::Shape for $name {
            fn read(node: &$crate::syntax::tree::Node, reader: &mut $crate::reader::Reader<'_>) -> Option<Self> {
                let map = reader.open(node, &<Self as $crate::reader::object::Object>::LAYOUT)?;
                Some($crate::reader::object::Object::from_map(&map, reader))
            }

            fn schema() -> serde_json::Value {
                <$name as $crate::reader::object::Object>::LAYOUT.schema()
            }
        }
    };
    (@key $field:ident $key:literal) => { $key };
    (@key $field:ident) => { stringify!($field) };
    (@option $value:expr) => { Some($value) };
    (@option) => { None };
    (@expands Variables) => { true };
    (@expands) => { false };
    (@other $other:ty) => { $other };
    (@other) => { $crate::shape::Nothing };
    (@presence required) => { $crate::reader::object::Presence::Required };
    (@presence optional) => { $crate::reader::object::Presence::Optional };
    (@presence hidden) => { $crate::reader::object::Presence::Hidden };
    (@presence executor) => { $crate::reader::object::Presence::Executor };
}

pub(crate) use object;
