//! `berth explain` and `berth schema`

use berth_spec::Code;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// What a field of a spec or the code of an error means
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// A field, such as tasks.retry, or a code [default: the fields of a job]
    #[arg(value_name = "FIELD|CODE", default_value = "", hide_default_value = true, add = ArgValueCandidates::new(completion::explained))]
    what: String,
}

impl Explain {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        if let Ok(code) = self.what.to_uppercase().parse::<Code>() {
            let text = format!("{code}: {}\n  {}\n", code.title(), code.remedy());
            let json = || json!({ "code": code.as_str(), "title": code.title(), "remedy": code.remedy() });
            return session.output.data(|| text, json);
        }
        let text = berth_spec::explain(&self.what).map_err(|error| {
            Failure::new(Exit::NotFound, None, error.to_string())
                .help("`berth explain` lists the fields of a job, and docs/reference.md has all of them")
        })?;
        session.output.data(|| text.clone(), || json!({ "field": self.what, "text": text }))
    }
}

/// Prints the JSON schema of specs, for editors.
pub(crate) fn schema(session: &Session) -> Result<Exit, Failure> {
    session.output.raw(format!("{:#}\n", berth_spec::json_schema()).as_bytes())?;
    Ok(Exit::Ok)
}
