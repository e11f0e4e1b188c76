//! A sandbox's copy of the host's `/etc/passwd`, with an entry for the task's user. Programs such as ssh fail without
//! one, and take the home directory from it instead of from `HOME`. See passwd(5).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::record::LaunchSpec;

pub(super) const PASSWD: &str = "/etc/passwd";

#[derive(Debug)]
pub(crate) struct PasswdCopy {
    file: File,
    /// The position of the home directory in the task's entry, which is the last one.
    home_offset: u64,
}

impl PasswdCopy {
    pub(super) fn create(path: &Path, user: u32, spec: &LaunchSpec) -> io::Result<PasswdCopy> {
        let host = fs::read(PASSWD)?;
        let host = String::from_utf8_lossy(&host);
        let id = user.to_string();
        let (own, others): (Vec<&str>, Vec<&str>) =
            host.lines().partition(|line| line.split(':').nth(2) == Some(&id));

        let name = own.first().and_then(|line| line.split(':').next()).unwrap_or("berth");
        let text = format!("{}\n{name}:x:{id}:{id}::", others.join("\n"));
        let copy = PasswdCopy { file: File::create(path)?, home_offset: text.len() as u64 };
        copy.file.write_all_at(text.as_bytes(), 0)?;
        copy.set_home(spec)?;
        Ok(copy)
    }

    /// Completes the entry with a task's `HOME`, unless the format cannot hold that.
    pub(crate) fn set_home(&self, spec: &LaunchSpec) -> io::Result<()> {
        let home = spec.variable("HOME").filter(|home| !home.contains([':', '\n'])).unwrap_or("/tmp");
        let rest = format!("{home}:/bin/sh\n");
        self.file.write_all_at(rest.as_bytes(), self.home_offset)?;
        self.file.set_len(self.home_offset + rest.len() as u64)
    }
}
