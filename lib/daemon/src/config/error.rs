//! Configuration errors and value origins.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// The source of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// A line of the configuration file.
    File {
        path: PathBuf,
        /// The line number, starting at 1.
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

/// One configuration error or warning, with its origin and an optional hint.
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

/// An error loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the configuration file {}, given with --config", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{}", list(problems))]
    Invalid {
        /// The problems found. Never empty.
        problems: Vec<Problem>,
    },
}

impl Error {
    /// Converts the problems found by validation into a result.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] unless `problems` is empty.
    pub fn from_problems(problems: Vec<Problem>) -> Result<(), Self> {
        if problems.is_empty() { Ok(()) } else { Err(Self::Invalid { problems }) }
    }
}

fn list(problems: &[Problem]) -> String {
    let mut text = match problems.len() {
        1 => "the configuration has 1 error:".to_owned(),
        count => format!("the configuration has {count} errors:"),
    };
    for problem in problems {
        text.push_str(&format!("\n  {problem}"));
    }
    text
}
