//! `berth job example`: specs for common work, to begin with.

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;

/// The examples by their names. Each begins with a line that says what it does.
const EXAMPLES: [(&str, &str); 10] = [
    ("copy-folder", include_str!("../../../../../examples/jobs/copy-folder.yaml")),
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
    /// Which one; without a name, all are listed
    #[arg(value_parser = PossibleValuesParser::new(EXAMPLES.map(|(name, _)| name)), hide_possible_values = true)]
    name: Option<String>,
}

impl Example {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let Some(wanted) = self.name else {
            let purpose =
                |text: &'static str| text.lines().next().unwrap_or_default().trim_start_matches("# ");
            let table = || {
                let mut table = Table::new(["EXAMPLE", "WHAT IT DOES"]);
                EXAMPLES
                    .iter()
                    .for_each(|(name, text)| table.row([(*name).to_owned(), purpose(text).to_owned()]));
                table.render()
            };
            let json = || json!({ "examples": EXAMPLES.map(|(name, text)| json!({ "name": name, "purpose": purpose(text) })) });
            session.output.data(table, json)?;
            session.output.say("begin with one: berth job example NAME > job.yaml");
            return Ok(Exit::Ok);
        };
        let text = EXAMPLES.iter().find(|(name, _)| *name == wanted).map_or("", |(_, text)| text);
        session.output.data(|| text.to_owned(), || json!({ "name": wanted, "spec": text }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_example_is_a_spec_without_a_warning() {
        for (name, text) in EXAMPLES {
            let parsed = berth_spec::parse(text.as_bytes(), name)
                .unwrap_or_else(|report| panic!("{}", report.render(false)));
            assert_eq!(parsed.job.name, name);
            assert_eq!(parsed.report(Vec::new()).diagnostics.len(), 0, "{name}");
        }
    }
}
