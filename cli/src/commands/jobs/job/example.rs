//! `berth job example`: starter specs for common tasks.

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;

/// Example names and specs. The first line of each spec is a comment that describes it.
const EXAMPLES: [(&str, &str); 13] = [
    ("command", include_str!("../../../../../examples/jobs/command.yaml")),
    ("container", include_str!("../../../../../examples/jobs/container.yaml")),
    ("python", include_str!("../../../../../examples/jobs/python.yaml")),
    ("copy-directory", include_str!("../../../../../examples/jobs/copy-directory.yaml")),
    ("sync-stores", include_str!("../../../../../examples/jobs/sync-stores.yaml")),
    ("backup", include_str!("../../../../../examples/jobs/backup.yaml")),
    ("restore", include_str!("../../../../../examples/jobs/restore.yaml")),
    ("copy-table", include_str!("../../../../../examples/jobs/copy-table.yaml")),
    ("load-table", include_str!("../../../../../examples/jobs/load-table.yaml")),
    ("export-table", include_str!("../../../../../examples/jobs/export-table.yaml")),
    ("unpack", include_str!("../../../../../examples/jobs/unpack.yaml")),
    ("index-table", include_str!("../../../../../examples/jobs/index-table.yaml")),
    ("dump-database", include_str!("../../../../../examples/jobs/dump-database.yaml")),
];

#[derive(Debug, Args)]
pub(crate) struct Example {
    /// Example to print; if omitted, lists all examples
    #[arg(value_parser = PossibleValuesParser::new(EXAMPLES.map(|(name, _)| name)), hide_possible_values = true)]
    name: Option<String>,
}

impl Example {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let Some(requested) = self.name else { return list(session) };

        let text = EXAMPLES.iter().find(|(name, _)| *name == requested).map_or("", |(_, text)| text);
        session.output.data(|| text.to_owned(), || json!({ "name": requested, "spec": text }))
    }
}

fn list(session: &Session) -> Result<Exit, Failure> {
    let table = || {
        let mut table = Table::new(["EXAMPLE", "DESCRIPTION"]);
        for (name, text) in EXAMPLES {
            table.row([name.to_owned(), purpose(text).to_owned()]);
        }
        table.render()
    };
    let json = || {
        let examples = EXAMPLES.map(|(name, text)| json!({ "name": name, "purpose": purpose(text) }));
        json!({ "examples": examples })
    };

    session.output.data(table, json)?;
    session.output.info("to start from an example, run: berth job example NAME > job.yaml");
    Ok(Exit::Ok)
}

/// Returns the comment in the first line of a spec.
fn purpose(spec: &str) -> &str {
    spec.lines().next().unwrap_or_default().trim_start_matches("# ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_examples_are_a_command_a_scheduled_container_and_python() {
        let [(_, command), (_, container), (_, python), ..] = EXAMPLES;
        assert!(command.contains(" exec:"), "{command}");
        assert!(container.contains(" container:") && container.contains("\nschedule:"), "{container}");
        assert!(python.contains(" python:"), "{python}");
    }

    #[test]
    fn examples_parse_without_warnings() {
        for (name, text) in EXAMPLES {
            let parsed = berth_spec::parse(text.as_bytes(), name)
                .unwrap_or_else(|report| panic!("{}", report.render(false)));
            assert_eq!(parsed.job.name, name);
            assert_eq!(parsed.report(Vec::new()).diagnostics.len(), 0, "{name}");
        }
    }
}
