//! Resolves the outputs that do not fit in an assignment. The agent requests them before it starts the attempt
//! (`docs/design/python.md#large-outputs`).

use std::collections::BTreeSet;

use berth_types::assignment::Launch;
use berth_types::id::AttemptHandle;

use super::context::LaunchContext;
use super::{DateFormatter, Error};
use crate::State;
use crate::runs::outputs::{LoadedValues, PageLine, Segments};

/// The inputs of a live attempt.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub state: &'a State,
    pub attempt: AttemptHandle,
    pub format_date: DateFormatter,
}

impl<'a> Inputs<'a> {
    /// Returns the values of large lists that the other methods need.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn values_to_load(self) -> Result<BTreeSet<PageLine>, Error> {
        let context = self.context(None);
        context.launch()?;
        Ok(context.deferred.into_inner())
    }

    /// Builds the complete launch spec.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn launch(self, loaded: &'a LoadedValues) -> Result<Launch, Error> {
        self.context(Some(loaded)).launch()
    }

    /// Returns the values for the launch spec's file at `path`, whose source is `Output`.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn values(self, path: &str, loaded: &'a LoadedValues) -> Result<Segments<'a>, Error> {
        let context = self.context(Some(loaded));
        let file = context.spec.files.iter().find(|file| file.path == path).ok_or(Error::Deleted)?;
        let (output, selection) = context.selection_of(file)?.ok_or(Error::Deleted)?;
        LaunchContext::file_values(file, output, selection)
    }

    fn context(self, loaded: Option<&'a LoadedValues>) -> LaunchContext<'a> {
        let mut context = LaunchContext::new(self.state, self.state.attempt(self.attempt), self.format_date);
        context.loaded = loaded;
        context
    }
}
