//! The value of a `python` task.

use berth_types::job_spec::{PackageIndex, ProgramSpec, Python, PythonEntry};
use serde_json::Value;

use crate::fields::{IndexFields, PythonFields};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::Shape;
use crate::shape::text::FreeText;
use crate::syntax::tree::Node;

/// A validated Python program.
#[derive(Debug)]
pub(crate) struct PythonShape {
    python: Python,
    pub(crate) fields: PythonFields,
}

impl PythonShape {
    pub(crate) fn build(&self) -> ProgramSpec {
        let args = self.fields.args.value().into_iter().flatten();
        ProgramSpec::Python {
            python: self.python.clone(),
            args: args.map(|arg| arg.value.0.clone()).collect(),
        }
    }
}

impl Shape for PythonShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let fields = PythonFields::read(node, reader)?;
        let entries = [&fields.script, &fields.module, &fields.code];
        if fields.incomplete || entries.iter().any(|slot| matches!(slot, Slot::Invalid)) {
            return None;
        }

        let entry = match entries.map(text) {
            [Some(path), None, None] => PythonEntry::Script(path),
            [None, Some(name), None] => PythonEntry::Module(name),
            [None, None, Some(code)] => PythonEntry::Code(code),
            _ => {
                let message = "`python` must have exactly one of `script`, `module` and `code`";
                return reader.reject(reader.invalid_value(node.span, message));
            }
        };

        let python = Python {
            entry,
            requirements: texts(&fields.requirements),
            dependencies: text(&fields.dependencies),
            index: fields.index.value().and_then(IndexFields::build),
            preload: texts(&fields.preload),
        };
        match python.validation_error() {
            Some(error) => reader.reject(reader.invalid_value(node.span, error)),
            None => Some(PythonShape { python, fields }),
        }
    }

    fn schema() -> Value {
        PythonFields::schema()
    }
}

impl IndexFields {
    pub(crate) fn build(&self) -> Option<PackageIndex> {
        Some(PackageIndex {
            url: text(&self.url)?,
            username: text(&self.username),
            password_secret: self.password.value().map(|password| password.0.clone()),
        })
    }
}

fn text(slot: &Slot<FreeText>) -> Option<String> {
    slot.value().map(|text| text.0.clone())
}

fn texts(slot: &Slot<Vec<Spanned<FreeText>>>) -> Vec<String> {
    slot.value().into_iter().flatten().map(|text| text.value.0.clone()).collect()
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::JobSpec;

    fn parse(text: &str) -> Result<JobSpec, String> {
        crate::parse(text.as_bytes(), "job.yaml")
            .map(|parsed| parsed.job)
            .map_err(|report| report.render(false))
    }

    fn job(python: &str) -> Result<JobSpec, String> {
        parse(&format!(
            "apiVersion: berth/v1\nkind: Job\nname: a\ntenant: t\ndefaults: {{ python: {{ requirements: [b] }} }}\n\
             tasks: [{{ name: a, python: {{ {python} }} }}]"
        ))
    }

    #[test]
    fn inherits_defaults_and_round_trips() {
        for (python, needs_upload) in [
            ("code: 'print(f\"${1}\")', args: ['${run.date}']", false),
            ("module: a.b, dependencies: c/pyproject.toml, preload: [d.e]", true),
            ("script: a.py, index: { url: 'https://a', username: b, password: '${secrets.c}' }", true),
        ] {
            let job = job(python).unwrap();
            assert_eq!(job.needs_upload(), needs_upload);
            assert_eq!(job.tasks[0].python().unwrap().requirements, ["b"]);
            assert_eq!(parse(&crate::to_yaml(&job)).unwrap(), job);
        }
    }

    #[test]
    fn rejects_invalid_programs() {
        for (python, message) in [
            ("args: []", "exactly one"),
            ("script: a.py, module: a", "exactly one"),
            ("script: ../a.py", "relative"),
            ("module: a, dependencies: /etc/shadow", "relative"),
            ("module: a/b", "module name"),
            ("module: a, preload: [scikit-learn]", "module names"),
            ("module: a, requirements: ['-r x']", "one dependency"),
            ("module: a, index: { url: 'https://a:b@c' }", "credentials"),
            ("module: a, args: ['${secrets.a}']", "command line"),
        ] {
            let error = job(python).unwrap_err();
            assert!(error.contains(message), "{python}: {error}");
        }
    }
}
