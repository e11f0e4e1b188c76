use std::fmt;

use berth_types::code::Code;
use berth_types::job_spec::rules::Violation;
use berth_types::job_spec::{SPEC_BYTES_MAX, template};

/// A validation error and the field that caused it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Error {
    /// Field path, such as `tasks[3].retry.max_attempts`. Empty if the error applies to the whole message.
    pub path: String,
    pub kind: ErrorKind,
}

/// The reason why a field is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ErrorKind {
    #[error("missing")]
    Missing,
    /// An enum has its zero (`UNSPECIFIED`) value.
    #[error("unspecified")]
    Unspecified,
    /// An enum has a value that this release does not know.
    #[error("unknown value {0}")]
    UnknownValue(i32),
    #[error("must be between {min} and {max}, got {value}")]
    OutOfRange { value: u64, min: u64, max: u64 },
    #[error("length {len} exceeds the limit of {max}")]
    TooLong { len: usize, max: usize },
    /// The spec does not fit in a Raft log entry.
    #[error("the encoded spec is {len} bytes, which exceeds the limit of {SPEC_BYTES_MAX}")]
    SpecTooLarge { len: usize },
    #[error("invalid name `{text}`: expected {rule}")]
    InvalidName { text: String, rule: &'static str },
    #[error("duplicate value `{0}`")]
    Duplicate(String),
    #[error(transparent)]
    Template(template::Error),
    /// A spec breaks one or more rules. The error's path is that of the first.
    #[error("{}", .first.message)]
    Rules { first: Box<Violation>, others: Vec<Violation> },
    /// Any other error, with a static message.
    #[error("{0}")]
    Invalid(&'static str),
    /// Any other error, with a formatted message.
    #[error("{0}")]
    Custom(String),
}

impl Error {
    /// Returns the user-facing error code.
    pub fn code(&self) -> Code {
        match &self.kind {
            ErrorKind::SpecTooLarge { .. } => Code::TooLarge,
            ErrorKind::Rules { first, .. } => first.code,
            _ => Code::Invalid,
        }
    }

    /// Returns a suggested fix, or an empty string if there is none.
    pub fn help(&self) -> &str {
        match &self.kind {
            ErrorKind::SpecTooLarge { .. } => {
                "use `count` for tasks that differ only by index, move long text into files, or split the job"
            }
            ErrorKind::Rules { first, .. } => first.help.as_deref().unwrap_or_default(),
            _ => "",
        }
    }

    /// Returns one error for each violation that this one stands for.
    pub(crate) fn split(&self) -> Vec<Error> {
        let ErrorKind::Rules { first, others } = &self.kind else { return vec![self.clone()] };

        // The path starts with the fields that enclose the spec, which all violations share.
        let enclosing = self.path.strip_suffix(first.path().as_str()).unwrap_or_default();
        let to_error = |violation: &Violation| Error {
            path: format!("{enclosing}{}", violation.path()),
            kind: ErrorKind::Rules { first: Box::new(violation.clone()), others: Vec::new() },
        };
        std::iter::once(&**first).chain(others).map(to_error).collect()
    }

    /// Creates an error that applies to the whole message.
    pub(crate) fn new(kind: ErrorKind) -> Error {
        Error { path: String::new(), kind }
    }

    /// Creates an error for one field.
    pub fn at(field: &str, kind: ErrorKind) -> Error {
        Error { path: field.to_owned(), kind }
    }

    /// Prepends the name of the enclosing field to the path.
    pub fn in_field(mut self, field: &str) -> Error {
        self.path = match self.path.as_str() {
            "" => field.to_owned(),
            rest if rest.starts_with('[') => format!("{field}{rest}"),
            rest => format!("{field}.{rest}"),
        };
        self
    }

    /// Prepends a list index to the path.
    pub(crate) fn at_index(self, index: usize) -> Error {
        self.in_field(&format!("[{index}]"))
    }
}

impl From<Violation> for Error {
    fn from(violation: Violation) -> Error {
        Error {
            path: violation.path(),
            kind: ErrorKind::Rules { first: Box::new(violation), others: Vec::new() },
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        self.kind.fmt(f)
    }
}
