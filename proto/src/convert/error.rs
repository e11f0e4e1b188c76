use std::fmt;

use berth_types::code::Code;
use berth_types::job_spec::{SPEC_BYTES_MAX, template};

/// What is wrong with a message, and where in it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Error {
    /// The path of the field, such as `tasks[3].retry.max_attempts`. Empty if the message as a whole is
    /// wrong.
    pub path: String,
    pub fault: Fault,
}

/// What can be wrong with a field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("missing")]
    Missing,
    /// An enum has the value 0, which has no meaning.
    #[error("unspecified")]
    Unspecified,
    /// An enum has a value that this release does not know.
    #[error("unknown value {0}")]
    UnknownValue(i32),
    #[error("{value} is not from {min} to {max}")]
    OutOfRange { value: u64, min: u64, max: u64 },
    #[error("has a length of {is}; {max} is the most")]
    TooLong { is: usize, max: usize },
    /// The spec has more bytes than fit in an entry of the log.
    #[error("the spec has {is} bytes when it is stored; {SPEC_BYTES_MAX} are the most")]
    SpecTooLarge { is: usize },
    #[error("`{text}` is not a legal name, which has {rule}")]
    NotAName { text: String, rule: &'static str },
    #[error("`{0}` occurs twice")]
    Twice(String),
    #[error(transparent)]
    Template(template::Error),
    #[error("`{0}` cannot be used here")]
    NoVariableHere(String),
    /// Something that no other variant describes.
    #[error("{0}")]
    Wrong(&'static str),
    /// As above, with words that depend on the value.
    #[error("{0}")]
    Mistake(String),
}

impl Error {
    /// The code under which the catalogue lists the error for users.
    pub fn code(&self) -> Code {
        if matches!(self.fault, Fault::SpecTooLarge { .. }) { Code::TooLarge } else { Code::Invalid }
    }

    /// What the user can do. Empty if that is not clear.
    pub fn help(&self) -> &'static str {
        if matches!(self.fault, Fault::SpecTooLarge { .. }) {
            "give a task that only differs in its number a `count`, keep long texts in files, or make several jobs of it"
        } else {
            ""
        }
    }

    /// Makes an error about the message as a whole.
    pub(crate) fn whole(fault: Fault) -> Error {
        Error { path: String::new(), fault }
    }

    /// Makes an error about one field.
    pub fn at(field: &str, fault: Fault) -> Error {
        Error { path: field.to_owned(), fault }
    }

    /// Adds the field that contains this message at the front of the path.
    pub fn inside(mut self, field: &str) -> Error {
        self.path = match self.path.as_str() {
            "" => field.to_owned(),
            rest if rest.starts_with('[') => format!("{field}{rest}"),
            rest => format!("{field}.{rest}"),
        };
        self
    }

    /// Adds the position of this message in a list at the front of the path.
    pub(crate) fn element(self, place: usize) -> Error {
        self.inside(&format!("[{place}]"))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        self.fault.fmt(f)
    }
}
