//! Runs the programs that read the results.

use std::io::{Seek, Write};
use std::process::{Command, Stdio};

use berth_fuzz::cases;
use berth_substitution::Syntax;

use crate::samples::{Outcomes, Sample, pick};

/// Returns whether a command succeeds, and reports a skip if not.
pub(crate) fn require(command: &[&str]) -> bool {
    let status = Command::new(command[0]).args(&command[1..]).stdin(Stdio::null()).output();
    berth_test_support::require(status.is_ok_and(|output| output.status.success()), &command.join(" "))
}

/// A function of `readers.py`.
pub(crate) fn read_in_python(reader: &str, texts: &[String]) -> Vec<Vec<String>> {
    let mut input = tempfile::tempfile().expect("a temporary file");
    input.write_all(&serde_json::to_vec(texts).expect("JSON")).and_then(|()| input.rewind()).expect("space");

    let arguments = ["-I", "-c", include_str!("readers.py"), reader];
    let output = Command::new("python3").args(arguments).stdin(input).output().expect("Python starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("the reader prints JSON")
}

/// The templates of one syntax.
pub(crate) struct Templates<'a> {
    pub(crate) syntax: Syntax,
    /// These must take every value.
    pub(crate) total: &'a [&'a str],
    /// These may refuse a value, but each must also take some.
    pub(crate) partial: &'a [&'a str],
}

impl Templates<'_> {
    pub(crate) fn check_in_python(&self, reader: &str) {
        if require(&["python3", "-c", "import sqlite3, tomllib"]) {
            self.check(|texts| read_in_python(reader, texts));
        }
    }

    /// Checks that `read` finds the same structure with awkward values as with markers. For each text, it returns the
    /// tokens, or `error` and the cause.
    pub(crate) fn check(&self, read: impl Fn(&[String]) -> Vec<Vec<String>>) {
        let all = [self.total, self.partial].concat();
        let mut outcomes = Outcomes::default();
        let mut samples = Vec::new();
        let mut texts = Vec::new();

        for mut fuzzer in cases(80 * all.len() as u64) {
            let template = pick(&mut fuzzer, &all);
            let sample = Sample::new(&mut fuzzer, template);
            let Some(text) = sample.render(self.syntax) else {
                assert!(!self.total.contains(&template), "refused: {sample:?}");
                continue;
            };
            outcomes.record(template);
            texts.extend([sample.with_markers(), text]);
            samples.push(sample);
        }

        let reports = read(&texts);
        assert_eq!(reports.len(), texts.len());
        for (sample, pair) in samples.iter().zip(reports.chunks(2)) {
            assert!(pair[0].first().is_some_and(|token| token != "error"), "{sample:?}: {pair:?}");
            assert_eq!(
                pair[1],
                sample.expected(&pair[0]),
                "{sample:?} gave {:?}",
                sample.render(self.syntax)
            );
        }
        outcomes.assert_reached(&all, 5);
    }
}
