//! Origins of values, and mistakes in them.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// A line of the configuration file.
    File {
        path: PathBuf,
        /// Counted from 1.
        line: usize,
    },
    Env {
        name: String,
    },
    Flag {
        /// The flag as typed, with its dashes.
        name: String,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "from file {}:{line}", path.display()),
            Self::Env { name } => write!(f, "from env {name}"),
            Self::Flag { name } => write!(f, "from flag {name}"),
        }
    }
}

/// One mistake, with its origin and, if known, a way to correct it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub origin: Origin,
    pub message: String,
    pub hint: Option<String>,
}

impl Problem {
    pub(super) fn new(origin: Origin, message: String, hint: Option<String>) -> Self {
        Self { origin, message, hint }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Default => f.write_str("default value")?,
            Origin::File { path, line } => write!(f, "{}:{line}", path.display())?,
            Origin::Env { name } | Origin::Flag { name } => f.write_str(name)?,
        }
        write!(f, ": {}", self.message)?;
        self.hint.as_ref().map_or(Ok(()), |hint| write!(f, "; {hint}"))
    }
}

/// Why a configuration was refused.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the configuration file {}; check the path given with --config", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{}", list(problems))]
    Invalid {
        /// All mistakes that were found; never empty.
        problems: Vec<Problem>,
    },
}

impl Error {
    /// Turns the mistakes of a check into its result.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there are any.
    pub fn from_problems(problems: Vec<Problem>) -> Result<(), Self> {
        if problems.is_empty() { Ok(()) } else { Err(Self::Invalid { problems }) }
    }
}

fn list(problems: &[Problem]) -> String {
    let mut text = match problems.len() {
        1 => "the configuration has a mistake:".to_owned(),
        count => format!("the configuration has {count} mistakes:"),
    };
    for problem in problems {
        text.push_str(&format!("\n  {problem}"));
    }
    text
}
