//! The secrets of a task. A launch spec has only their names. The values are in a tmpfs directory that is deleted with the attempt:
//!
//! ```text
//! values    all of them; only the agent's user can read it
//! files/    files of the task that have some; they belong to the task's user
//! ```

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use crate::launch::run_dir::give;
use crate::record::format::{Error, Fields, Record};

/// Stands before and after the name of a secret in a text.
pub const MARK: char = '\0';
/// The shortest value that is hidden, in bytes.
const HIDDEN_MIN: usize = 4;
const VALUES: &str = "values";
const FILES: &str = "files";

/// The values of a task's secrets by their names.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Values(pub Vec<(String, String)>);

impl std::fmt::Debug for Values {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(name, _)| name)).finish()
    }
}

impl Record for Values {
    const KIND: &'static str = "secrets";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        for (name, value) in &self.0 {
            fields.put("name", name);
            fields.put("value", value);
        }
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Values, Error> {
        let pairs = fields.all("name").zip(fields.all("value"));
        Ok(Values(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }
}

/// Whether a text names a secret.
pub fn names_some(text: &str) -> bool {
    text.contains(MARK)
}

impl Values {
    /// Puts the values into a text. A name without a value stays empty.
    pub fn fill(&self, text: &str) -> String {
        let value =
            |name: &str| self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
        let parts = text.split(MARK).enumerate();
        parts.map(|(at, part)| if at % 2 == 0 { part } else { value(part).unwrap_or_default() }).collect()
    }

    /// Puts stars in place of the values, and of their lines, which programs print one by one.
    pub fn hide(&self, text: &str) -> String {
        let mut lines: Vec<&str> = self.0.iter().flat_map(|(_, value)| value.lines()).collect();
        // Shorter ones would hide harmless text everywhere.
        lines.retain(|line| line.len() >= HIDDEN_MIN);
        // One can be a part of another.
        lines.sort_by_key(|line| std::cmp::Reverse(line.len()));
        lines.iter().fold(text.to_owned(), |text, line| text.replace(line, "****"))
    }
}

/// The directory with the secrets of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretDir(pub PathBuf);

impl SecretDir {
    /// Makes the directory. Other users can pass through it to files of their own.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn make(&self, values: &Values) -> io::Result<()> {
        DirBuilder::new().mode(0o711).create(&self.0)?;
        DirBuilder::new().mode(0o700).create(self.files())?;
        write(&self.0.join(VALUES), &values.encode(), 0o600)
    }

    /// # Errors
    /// The values are gone, for example because the machine was started anew.
    pub fn values(&self) -> io::Result<Values> {
        Values::decode(&fs::read(self.0.join(VALUES))?).map_err(io::Error::other)
    }

    /// What the task sees of the directory.
    pub fn files(&self) -> PathBuf {
        self.0.join(FILES)
    }

    /// Writes a file of the task with its secrets, and leaves a link to it at the path.
    pub(crate) fn place(
        &self,
        at: &Path,
        text: &str,
        executable: bool,
        owner: Option<(u32, u32)>,
    ) -> io::Result<()> {
        let user = owner.map(|(user, _)| user);
        give(&self.files(), user)?;
        let number = fs::read_dir(self.files())?.count();
        let file = self.files().join(number.to_string());
        write(&file, self.values()?.fill(text).as_bytes(), if executable { 0o500 } else { 0o400 })?;
        give(&file, user)?;
        symlink(&file, at)
    }
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?.write_all(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_take_the_places_of_their_names() {
        let values = Values(vec![("db/pw".into(), "a\nb\0c".into()), ("x".into(), String::new())]);
        assert_eq!(values.fill("postgres://u:\0db/pw\0@h\0x\0\0unknown\0!"), "postgres://u:a\nb\0c@h!");
        assert_eq!(Values::decode(&values.encode()).unwrap(), values);
        assert!(!format!("{values:?}").contains('a'));
        let values = Values(vec![("a".into(), "pass\nwords".into()), ("b".into(), "password".into())]);
        assert_eq!(values.hide("password, words and pas"), "****, **** and pas");
    }

    #[test]
    fn a_file_with_secrets_is_a_link_out_of_the_disk() {
        let home = tempfile::tempdir().unwrap();
        let secrets = SecretDir(home.path().join("s"));
        secrets.make(&Values(vec![("k".into(), "v".into())])).unwrap();
        let path = home.path().join("key.pem");
        secrets.place(&path, "-\0k\0-", false, None).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "-v-");
        assert!(fs::read_link(&path).unwrap().starts_with(secrets.files()));
    }
}
