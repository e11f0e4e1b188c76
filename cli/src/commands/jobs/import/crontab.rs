//! `berth import crontab`

mod lines;

use std::collections::BTreeSet;
use std::path::Path;

use berth_client::JobSpec;
use berth_spec::escape;
use clap::Args;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use self::lines::{Contents, Entry, LeftOut};
use super::draft::literal;
use super::files::Files;
use super::job_name;
use crate::commands::jobs::schedule::refused;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct Crontab {
    #[command(flatten)]
    files: Files,
    /// The time zone of the crontab, such as Europe/Berlin [default: that of this machine]
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// A user stands before each command; usually this is detected
    #[arg(long)]
    user_column: bool,
}

/// The spec of a line.
#[derive(Debug)]
struct Spec {
    entry: Entry,
    job: JobSpec,
}

impl Crontab {
    pub(super) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let (specs, left_out) = self.specs(&self.files.read()?, &self.zone()?);
        self.write(&specs)?;
        session.output.data(|| self.table(&specs, &left_out), || self.json(&specs, &left_out))?;
        session.output.say(match specs.as_slice() {
            [] => "no spec was written",
            _ => "`berth job apply FILE` registers a job; remove its line from the crontab then",
        });
        Ok(Exit::Ok)
    }

    /// The time zone of lines for which the crontab names none.
    fn zone(&self) -> Result<String, Failure> {
        let of_machine = || TimeZone::try_system().ok()?.iana_name().map(str::to_owned);
        let name = self.timezone.clone().or_else(of_machine).ok_or_else(|| {
            Failure::usage("the time zone of this machine is not known")
                .help("give that of the crontab, such as --timezone Europe/Berlin")
        })?;
        berth_calendar::time_zone(&name).map_err(|mistake| refused(vec![mistake]))?;
        Ok(name)
    }

    /// Makes a spec of each line for which that is possible.
    fn specs(&self, text: &str, zone: &str) -> (Vec<Spec>, Vec<LeftOut>) {
        let path = Path::new(&self.files.file);
        let is_of_system =
            path == Path::new("/etc/crontab") || path.parent().is_some_and(|dir| dir.ends_with("cron.d"));
        let has_users = self.user_column || is_of_system || lines::names_root(text);
        let Contents { entries, mut left_out } = lines::read(text, has_users);
        let mut specs = Vec::new();
        let mut names = BTreeSet::new();
        for entry in entries {
            let name = job_name::choose(&entry.command, entry.line, &names);
            match self.files.spec(&name, fields(&entry, &format!("{}{name}", self.files.prefix), zone)) {
                Ok(parsed) => {
                    names.insert(name);
                    specs.push(Spec { entry, job: parsed.job });
                }
                Err(why) => left_out.push(LeftOut { line: entry.line, what: entry.text, why }),
            }
        }
        left_out.sort_by_key(|left| left.line);
        (specs, left_out)
    }

    fn write(&self, specs: &[Spec]) -> Result<(), Failure> {
        self.files.write(specs.iter().map(|spec| (&spec.job, spec.text())))
    }

    fn table(&self, specs: &[Spec], left_out: &[LeftOut]) -> String {
        let mut table = Table::new(["LINE", "SPEC", "STARTS"]).right([0]);
        for spec in specs {
            let when = spec.job.schedule.as_ref().map(|schedule| schedule.when.to_string());
            let path = self.files.path(&spec.job).display().to_string();
            table.row([spec.entry.line.to_string(), path, when.unwrap_or_default()]);
        }
        let mut text = if specs.is_empty() { String::new() } else { table.render() };
        if !left_out.is_empty() {
            text.push_str("not carried over:\n");
        }
        for LeftOut { line, what, why } in left_out {
            text.push_str(&format!("  line {line}: {}\n    {}\n", escape(what), escape(why)));
        }
        text
    }

    fn json(&self, specs: &[Spec], left_out: &[LeftOut]) -> Value {
        let spec = |spec: &Spec| {
            json!({
                "line": spec.entry.line,
                "tenant": spec.job.tenant,
                "job": spec.job.name,
                "file": self.files.path(&spec.job).display().to_string(),
            })
        };
        let left = |left: &LeftOut| json!({ "line": left.line, "what": left.what, "why": left.why });
        json!({
            "specs": specs.iter().map(spec).collect::<Vec<Value>>(),
            "not_carried_over": left_out.iter().map(left).collect::<Vec<Value>>(),
        })
    }
}

impl Spec {
    fn text(&self) -> String {
        let Entry { line, text, .. } = &self.entry;
        format!("# Line {line} of a crontab: {}\n{}", escape(text), berth_spec::to_yaml(&self.job))
    }
}

/// Makes a job that does what cron does: runs can overlap, and instants that passed while no server was up are
/// skipped.
fn fields(entry: &Entry, task: &str, zone: &str) -> Value {
    let Entry { cron, timezone, shell, command, .. } = entry;
    let timezone = timezone.as_deref().unwrap_or(zone);
    json!({
        "schedule": { "cron": cron, "timezone": timezone, "overlap": "allow_all", "catch_up": "skip" },
        "tasks": [{ "name": task, "exec": { "command": [literal(shell), "-c", literal(command)] } }],
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};
    use crate::commands::jobs::import::Import;

    const TEXT: &str = "\
MAILTO=ops
0 2 * * * /usr/local/bin/backup.sh \"${HOME}\" $(date +\\%F)
0 3 */2 * 1 sweep
0 25 * * * sweep
";

    fn importer(dir: &Path) -> Crontab {
        let arguments = ["berth", "import", "crontab", "-", "--tenant", "acme", "--dir"].map(Into::into);
        match Cli::parse_from(arguments.into_iter().chain([dir.as_os_str().to_owned()])).command {
            Command::Import(Import::Crontab(crontab)) => crontab,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_line_becomes_a_spec_or_is_listed_with_the_reason() {
        let importer = importer(Path::new("jobs"));
        let (specs, left_out) = importer.specs(TEXT, "Europe/Berlin");
        insta::assert_snapshot!(specs[0].text(), @r#"
        # Line 2 of a crontab: 0 2 * * * /usr/local/bin/backup.sh "${HOME}" $(date +\%F)
        apiVersion: berth/v1
        kind: Job
        name: "backup"
        tenant: "acme"
        priority: 50
        schedule: { cron: "0 2 * * *", timezone: "Europe/Berlin", overlap: allow_all, catch_up: skip }
        tasks:
          - name: "backup"
            exec: { command: ["/bin/sh", "-c", "/usr/local/bin/backup.sh \"$${HOME}\" $(date +%F)"] }
            resources: { cpu: 100m, memory: 256Mi }
            stop_grace: 10s
        "#);
        insta::assert_snapshot!(importer.table(&specs, &left_out), @r"
        LINE  SPEC              STARTS
           2  jobs/backup.yaml  cron 0 2 * * * in Europe/Berlin
           3  jobs/sweep.yaml   cron 0 3 */2 * +1 in Europe/Berlin
        not carried over:
          line 1: MAILTO
            messages about jobs go to channels: write `notify: CHANNEL`
          line 4: 0 25 * * * sweep
            the hour `25` cannot be understood; it can be 0 to 23; also `*`, lists such as `1,2`, ranges such as `1-5`, and steps such as `*/5`
        ");
    }

    #[test]
    fn an_import_writes_specs_that_read_back_and_replaces_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let importer = importer(&dir.path().join("new"));
        let (specs, _) = importer.specs(TEXT, "UTC");
        importer.write(&specs).unwrap();
        for spec in &specs {
            let text = std::fs::read(importer.files.path(&spec.job)).unwrap();
            assert_eq!(berth_spec::parse(&text, "written").unwrap().job, spec.job);
        }
        std::fs::remove_file(importer.files.path(&specs[0].job)).unwrap();
        let text = importer.write(&specs).unwrap_err().render(false);
        assert!(text.contains("sweep.yaml` exists; nothing was written"), "{text}");
        assert!(!importer.files.path(&specs[0].job).exists());
    }
}
