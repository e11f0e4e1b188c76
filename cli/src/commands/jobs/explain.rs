//! `berth explain` and `berth schema`

use berth_spec::Code;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// Show the documentation of a spec field or an error code
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// Field path (e.g. tasks.retry) or error code [default: the top-level job fields]
    #[arg(value_name = "FIELD|CODE", default_value = "", hide_default_value = true, add = ArgValueCandidates::new(completion::explain_topics))]
    topic: String,
}

impl Explain {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        if let Ok(code) = self.topic.to_uppercase().parse::<Code>() {
            let text = format!("{code}: {}\n  {}\n", code.title(), code.remedy());
            let json = || json!({ "code": code.as_str(), "title": code.title(), "remedy": code.remedy() });
            return session.output.data(|| text, json);
        }
        let text = berth_spec::explain(&self.topic).map_err(|error| {
            Failure::new(Exit::NotFound, None, error.to_string())
                .help("run `berth explain` to list the job fields, or see docs/reference/spec.md")
        })?;
        session.output.data(|| text.clone(), || json!({ "field": self.topic, "text": text }))
    }
}

/// Prints the JSON Schema of job specs, for editors.
pub(crate) fn schema(session: &Session) -> Result<Exit, Failure> {
    session.output.raw(format!("{:#}\n", berth_spec::json_schema()).as_bytes())?;
    Ok(Exit::Ok)
}
