//! Tables of fields. Each kind of map has one table, which says what its fields are called, what they hold,
//! what they mean and what their defaults are. Reading, "did you mean", the JSON schema and the documentation
//! follow from it.

use serde_json::{Value, json};

use crate::diagnostic::wording::nearest;

/// A field of a map.
#[derive(Debug)]
pub(crate) struct Field {
    /// The key in the text.
    pub(crate) name: &'static str,
    /// What the field means, line by line.
    pub(crate) doc: &'static [&'static str],
    pub(crate) presence: Presence,
    /// The text that is read if the field is absent.
    pub(crate) default: Option<&'static str>,
    /// Wrong names that people use for the field.
    pub(crate) aka: &'static [&'static str],
    /// The JSON schema of the value.
    pub(crate) schema: fn() -> Value,
}

/// Whether a field has to be there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The field has to be there.
    Required,
    /// The field may be left out.
    Optional,
    /// Exactly one of the fields with this presence has to be there.
    Executor,
}

/// The table of one kind of map.
#[derive(Debug)]
pub(crate) struct Layout {
    /// How messages name the map.
    pub(crate) title: &'static str,
    /// What the map means, line by line.
    pub(crate) doc: &'static [&'static str],
    /// In the order in which they are best written.
    pub(crate) fields: &'static [Field],
    /// The schema of fields outside the table; `None` if there can be none.
    pub(crate) other: Option<fn() -> Value>,
}

/// A map that is read with a table.
pub(crate) trait Object {
    const LAYOUT: Layout;
}

impl Field {
    /// What the field means, in one or more sentences.
    pub(crate) fn summary(&self) -> String {
        joined(self.doc)
    }

    /// A value that the schema names, if there is one.
    pub(crate) fn example(&self) -> Option<String> {
        let schema = (self.schema)();
        let only = schema.get("const").or_else(|| schema.get("enum")?.get(0))?;
        only.as_str().map(ToOwned::to_owned)
    }

    fn schema(&self) -> Value {
        let mut schema = (self.schema)();
        schema["description"] = self.summary().into();
        if let Some(default) = self.default.filter(|default| *default != "{}") {
            let number = default.parse::<i64>().map(Value::from).ok();
            let flag = || default.parse::<bool>().map(Value::from).ok();
            schema["default"] = number.or_else(flag).unwrap_or_else(|| default.into());
        }
        schema
    }
}

impl Layout {
    pub(crate) fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    /// Returns the names of the fields with this presence.
    pub(crate) fn names(&self, presence: Presence) -> impl Iterator<Item = &'static str> {
        self.fields.iter().filter(move |field| field.presence == presence).map(|field| field.name)
    }

    pub(crate) fn all_names(&self) -> impl Iterator<Item = &'static str> {
        self.fields.iter().map(|field| field.name)
    }

    /// True if a key outside the table may stand here, and does not look like a misspelt field of the table.
    pub(crate) fn allows_other(&self, key: &str) -> bool {
        self.other.is_some() && self.suggest(key).is_none()
    }

    /// Returns the field that a wrong key most likely means. If other keys are allowed, short names such as
    /// `gpu` and `cpu` are not taken for each other.
    pub(crate) fn suggest(&self, key: &str) -> Option<&'static str> {
        let lower = key.to_lowercase();
        let also_known = self.fields.iter().find(|field| field.aka.contains(&lower.as_str())).map(|f| f.name);
        let candidates = self
            .fields
            .iter()
            .filter(|field| self.other.is_none() || field.name.len() >= 5 || field.name == lower);
        also_known.or_else(|| nearest(key, candidates.map(|field| field.name)))
    }

    /// What the map means, in one or more sentences.
    pub(crate) fn summary(&self) -> String {
        joined(self.doc)
    }

    /// The title as a part of a sentence.
    pub(crate) fn title_with_article(&self) -> String {
        match self.title {
            "task" => "a task".to_owned(),
            title if title.starts_with("the ") => title.to_owned(),
            title => format!("`{title}`"),
        }
    }

    pub(crate) fn schema(&self) -> Value {
        let properties: serde_json::Map<String, Value> =
            self.fields.iter().map(|field| (field.name.to_owned(), field.schema())).collect();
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
        let executors: Vec<Value> =
            self.names(Presence::Executor).map(|name| json!({ "required": [name] })).collect();
        if !executors.is_empty() {
            schema["oneOf"] = executors.into();
        }
        schema
    }
}

fn joined(doc: &[&str]) -> String {
    doc.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}

/// Declares a kind of map by its table, with one row for each field:
///
/// ```text
/// /// What it means.
/// presence name [as "key"]: Shape [= "default"] [, aka "wrong name"]*;
/// ```
///
/// It also makes a struct with a [`Slot`](crate::reader::Slot) for each field. Each field is read as a
/// [`Shape`](crate::shape::Shape).
macro_rules! object {
    (
        $(#[doc = $about:literal])+
        $name:ident, $title:literal $(, others $other:ty)? {
            $(
                $(#[doc = $doc:literal])+
                $presence:ident $field:ident $(as $key:literal)? : $shape:ty $(= $default:literal)? $(, aka $aka:literal)*;
            )+
        }
    ) => {
        $(#[doc = $about])+
        #[derive(Debug)]
        #[allow(dead_code, reason = "some fields are only checked, and only some kinds of map have others")]
        pub(crate) struct $name {
            $($(#[doc = $doc])+ pub(crate) $field: $crate::reader::Slot<$shape>,)+
            /// Fields outside the table.
            pub(crate) others: Vec<(String, $crate::reader::At<object!(@other $($other)?)>)>,
            /// True if a field that seems to be missing may have a wrong key, or may stand after the part
            /// that could be read.
            pub(crate) doubtful: bool,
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
                    aka: &[$($aka),*],
                    schema: <$shape as $crate::shape::Shape>::schema,
                }),+],
                other: object!(@option $(<$other as $crate::shape::Shape>::schema)?),
            };
        }

        impl $crate::shape::Shape for $name {
            fn read(node: &$crate::syntax::tree::Node, reader: &mut $crate::reader::Reader<'_>) -> Option<Self> {
                const LAYOUT: $crate::reader::object::Layout = <$name as $crate::reader::object::Object>::LAYOUT;
                let opened = reader.open(node, &LAYOUT)?;
                let mut fields = LAYOUT.fields.iter();
                let mut field = || fields.next().expect("the table has a row for each field");
                Some($name {
                    $($field: reader.slot(&opened, field()),)+
                    others: reader.others(&opened),
                    doubtful: opened.doubtful,
                })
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
    (@other $other:ty) => { $other };
    (@other) => { $crate::shape::Nothing };
    (@presence required) => { $crate::reader::object::Presence::Required };
    (@presence optional) => { $crate::reader::object::Presence::Optional };
    (@presence executor) => { $crate::reader::object::Presence::Executor };
}

pub(crate) use object;
