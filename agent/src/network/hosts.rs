//! The files that tasks see as `/etc/hosts`; see hosts(5).
//!
//! They are bind mounts, so they must be changed in place. A resolver may be reading one at any time, so a line
//! never moves: it is overwritten with empty lines when it is removed, and a new one goes into the first gap.
//!
//! For example, with `.` for a line feed, removing `bbbb` and adding `dd` leaves `cc` at its offset:
//!
//! ```text
//! before: aa.bbbb.cc.
//! after:  aa.dd...cc.
//! ```
//!
//! The files map the names of services to virtual IP addresses. Which names a task sees is its *scope*: those
//! of its tenant, plus those of its run if the run has services. Sandboxed tasks with the same scope share
//! one file, whereas each container of an engine such as Docker has its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_executors::networks::task_hostname;
use berth_shim::fault;
use berth_types::assignment::VirtualIp;
use nix::fcntl::OFlag;

use super::error::Error;
use super::routes::{Names, Routes, Scope};
use crate::disk::log_failure;

/// The subdirectory of the data directory.
pub(crate) const DIR: &str = "hosts";
const HOST_FILE: &str = "/etc/hosts";
/// How much is read of a file that tasks cannot write to.
const BYTES_MAX: usize = 16 << 20;
/// How much of a container's file is kept, plus [`BYTES_PER_NAME`] for each name. Its root user can write to it.
const CONTAINER_BYTES_MAX: usize = 64 << 10;
const BYTES_PER_NAME: usize = 128;
/// One update writes about this many names for each tenant, and leaves its other files to the next. No task can start
/// during an update.
const NAMES_PER_UPDATE_MAX: usize = 20_000;

#[derive(Debug, Clone, Copy)]
pub(super) enum HostsFile<'a> {
    /// The agent's file for all `exec` tasks in a scope, which also has the host's entries. It gets an entry for the
    /// hostname of the task with this address.
    Shared(Ipv4Addr),
    /// The engine's file for one container, which keeps the engine's entries.
    Container(&'a Path),
}

#[derive(Debug)]
pub(super) struct HostsFiles {
    dir: PathBuf,
    /// The content of [`HOST_FILE`], or `None` until it has been read.
    host_entries: Option<String>,
    routes: Option<Arc<Routes>>,
    files: BTreeMap<PathBuf, Scope>,
    /// The lines for the hostnames of the tasks that have used each shared file. They stay while the file is in use, because
    /// later tasks reuse the addresses.
    task_entries: BTreeMap<PathBuf, BTreeSet<String>>,
    /// The file of each attempt, by attempt name.
    users: BTreeMap<String, PathBuf>,
    /// The files that must be written again.
    outdated: BTreeSet<PathBuf>,
}

impl HostsFiles {
    pub(super) fn new(data_dir: &Path) -> HostsFiles {
        HostsFiles {
            dir: data_dir.join(DIR),
            host_entries: None,
            routes: None,
            files: BTreeMap::new(),
            task_entries: BTreeMap::new(),
            users: BTreeMap::new(),
            outdated: BTreeSet::new(),
        }
    }

    /// Returns the path of an attempt's file, and keeps it up to date until [`HostsFiles::release`]. That also holds
    /// after an error, because the attempt may be running already.
    pub(super) fn acquire(
        &mut self,
        attempt: &str,
        scope: &Scope,
        file: HostsFile<'_>,
    ) -> Result<PathBuf, Error> {
        let path = match (file, scope.run) {
            (HostsFile::Container(path), _) => path.to_owned(),
            (HostsFile::Shared(_), None) => self.dir.join(&scope.tenant),
            (HostsFile::Shared(_), Some(run)) => self.dir.join(format!("{}.{run:x}", scope.tenant)),
        };

        if let HostsFile::Shared(address) = file {
            let entry = format!("{address}\t{}\n", task_hostname(address));
            if self.task_entries.entry(path.clone()).or_default().insert(entry) {
                self.outdated.insert(path.clone());
            }
        }

        self.users.insert(attempt.to_owned(), path.clone());
        if !self.files.contains_key(&path) {
            self.files.insert(path.clone(), scope.clone());
            self.outdated.insert(path.clone());
        }

        if self.host_entries.is_none() {
            self.read_host_entries()?;
        }
        if self.outdated.contains(&path) && self.write(&path, scope)?.is_some() {
            self.outdated.remove(&path);
        }
        Ok(path)
    }

    pub(super) fn release(&mut self, attempt: &str) {
        self.users.remove(attempt);
    }

    /// Deletes the files of a previous agent process that no recovered task uses. Those of `tenants` stay, because
    /// their services may restart before the servers have sent any names.
    pub(super) fn remove_leftovers(&self, tenants: &BTreeSet<String>) {
        let kept: BTreeSet<PathBuf> = tenants.iter().map(|tenant| self.dir.join(tenant)).collect();
        let paths = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| !self.files.contains_key(path) && !kept.contains(path)) {
            log_failure(fs::remove_file(&path), "remove", &path);
        }
    }

    /// Forgets the unused files, and rewrites those whose entries have changed.
    pub(super) fn update(&mut self, routes: Option<Arc<Routes>>) -> Result<(), Error> {
        self.forget_unused();
        self.mark_outdated(routes);
        self.read_host_entries()?;
        self.write_outdated()
    }

    /// Takes on the host's current entries, and marks all files if they have changed.
    fn read_host_entries(&mut self) -> Result<(), Error> {
        let text = File::open(HOST_FILE).and_then(|file| read(&file, BYTES_MAX));
        let current = Some(fault::if_available(text).map_err(Error::HostEntries)?.unwrap_or_default());
        if current != self.host_entries {
            self.host_entries = current;
            self.outdated.extend(self.files.keys().cloned());
        }
        Ok(())
    }

    fn forget_unused(&mut self) {
        let used: BTreeSet<&PathBuf> = self.users.values().collect();
        for (path, scope) in self.files.iter().filter(|(path, _)| !used.contains(path)) {
            // Delete only the agent's per-run files. A tenant's file may still be mounted in idle sandboxes
            // that are kept for reuse, and a new file at the same path would invalidate those.
            if scope.run.is_some() && path.starts_with(&self.dir) {
                log_failure(fs::remove_file(path), "remove", path);
            }
        }

        self.files.retain(|path, _| used.contains(path));
        self.task_entries.retain(|path, _| used.contains(path));
    }

    /// Takes on `routes`, and marks the files that they change.
    fn mark_outdated(&mut self, routes: Option<Arc<Routes>>) {
        // Each update from the servers is a new `Arc`, so equal pointers mean that nothing has changed.
        // Otherwise, a scope is affected if the tenant-wide names (run `None`) or those of its run differ.
        if self.routes.as_ref().map(Arc::as_ptr) != routes.as_ref().map(Arc::as_ptr) {
            let mut changed: BTreeSet<&Scope> = self.files.values().collect();
            changed.retain(|Scope { tenant, run }| match self.routes.as_ref().zip(routes.as_ref()) {
                Some((old, new)) => ![None, *run].iter().all(|run| old.has_same_names(new, tenant, *run)),
                None => true,
            });

            let files = self.files.iter().filter(|(_, scope)| changed.contains(scope));
            self.outdated.extend(files.map(|(path, _)| path.clone()));
            self.routes = routes;
        }
    }

    /// Writes the outdated files and returns the first error. A file that is not written stays outdated.
    fn write_outdated(&mut self) -> Result<(), Error> {
        let mut result = Ok(());
        let mut written: BTreeMap<&str, usize> = BTreeMap::new();
        for path in std::mem::take(&mut self.outdated) {
            let Some(scope) = self.files.get(&path) else { continue };
            let holder = berth_shares::holder(berth_shares::name_in(&scope.tenant));
            let written = written.entry(holder).or_default();
            if *written >= NAMES_PER_UPDATE_MAX {
                self.outdated.insert(path);
                continue;
            }

            match self.write(&path, scope) {
                Ok(Some(names)) => *written += names,
                Ok(None) => {
                    self.outdated.insert(path);
                }
                Err(error) => {
                    self.outdated.insert(path);
                    result = result.and(Err(error));
                }
            }
        }
        result
    }

    /// Rewrites a file, and returns the number of names in it. Returns `None` without writing if a task holds
    /// a lease on the file (`F_SETLEASE` in fcntl(2)), because waiting for the lease would hold up every
    /// tenant.
    fn write(&self, path: &Path, scope: &Scope) -> Result<Option<usize>, Error> {
        match self.rewrite_in_place(path, scope) {
            Ok(names) => Ok(Some(names)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(source) => Err(Error::HostsFile { path: path.to_owned(), source }),
        }
    }

    /// Returns the number of names in the file.
    fn rewrite_in_place(&self, path: &Path, scope: &Scope) -> io::Result<usize> {
        let is_shared = path.starts_with(&self.dir);
        fs::create_dir_all(&self.dir)?;
        let file = File::options()
            .read(true)
            .write(true)
            .create(is_shared)
            .truncate(false)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(path)?;
        file.set_permissions(Permissions::from_mode(0o644))?;

        let names = self.routes.as_ref().map(|routes| routes.names(scope));
        let name_bytes = BYTES_PER_NAME * names.as_ref().map_or(0, Names::len);
        let bytes_max = if is_shared { BYTES_MAX } else { CONTAINER_BYTES_MAX + name_bytes };
        let old = read(&file, bytes_max)?;

        let base = if is_shared { self.host_entries.as_deref().unwrap_or_default() } else { &old };
        let mut lines = match &names {
            Some(names) => entries(base, names),
            // Keep the names from the previous agent process while the servers are unreachable.
            None if old.contains('\n') => old.split_inclusive('\n').map(str::to_owned).collect(),
            None => entries(base, &Names::new()),
        };
        lines.extend(self.task_entries.get(path).into_iter().flatten().cloned());

        let new = arrange(&old, &lines);
        file.write_all_at(new.as_bytes(), 0)?;
        file.set_len(new.len() as u64)?;
        Ok(names.as_ref().map_or(0, Names::len))
    }
}

/// Reads the lines that end within `limit` bytes.
fn read(file: &File, limit: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes)?;
    if bytes.len() == limit {
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the lines of a file with the entries of `base` and with `names`, which take precedence.
fn entries(base: &str, names: &Names) -> Vec<String> {
    let inherited = base.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?;

        // Entries for virtual addresses come only from `names`, so that removed ones disappear.
        if address.parse().ok().and_then(VirtualIp::from_address).is_some() {
            return None;
        }

        let kept: Vec<&str> = words.filter(|name| !names.contains_key(&name.to_ascii_lowercase())).collect();
        (!kept.is_empty()).then(|| format!("{address}\t{}\n", kept.join(" ")))
    });

    inherited.chain(names.iter().map(|(name, address)| format!("{address}\t{name}\n"))).collect()
}

/// Returns a text with `lines`, in which those that are in `old` keep their offsets.
fn arrange(old: &str, lines: &[String]) -> String {
    let wanted = BTreeSet::from_iter(lines.iter().map(String::as_str));
    let present = BTreeSet::from_iter(old.split_inclusive('\n'));
    let mut added = lines.iter().filter(|line| !present.contains(line.as_str())).peekable();

    let mut text = String::new();
    let mut offset = 0;
    for line in old.split_inclusive('\n') {
        if wanted.contains(line) {
            // Fill the gap before this line with the new lines that fit, and the rest of it with empty lines.
            while let Some(new) = added.next_if(|new| text.len() + new.len() <= offset) {
                text.push_str(new);
            }
            text.push_str(&"\n".repeat(offset - text.len()));
            text.push_str(line);
        }
        offset += line.len();
    }

    text.extend(added.map(String::as_str));
    text
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use berth_proto::agent::{Route, RouteUpdate};

    use super::*;

    fn names(names: &[&str]) -> Names {
        names.iter().map(|name| ((*name).to_owned(), VirtualIp { host: 16 }.address())).collect()
    }

    fn shared(number: u8) -> HostsFile<'static> {
        HostsFile::Shared(Ipv4Addr::new(198, 18, 0, number))
    }

    #[test]
    fn each_task_has_one_entry_with_or_without_routes() {
        let dir = tempfile::tempdir().unwrap();
        let scope = Scope { tenant: "acme".into(), run: None };
        // Each round stands for a new agent process.
        for routes in [None, None, Some(Arc::default())] {
            let mut files = HostsFiles::new(dir.path());
            files.update(routes).unwrap();
            files.acquire("a", &scope, shared(1)).unwrap();
            let text = fs::read_to_string(files.acquire("b", &scope, shared(2)).unwrap()).unwrap();
            assert_eq!(["-task-1\n", "-task-2\n"].map(|name| text.matches(name).count()), [1, 1], "{text}");
        }
    }

    #[test]
    fn services_replace_other_entries_for_their_names() {
        let base = "127.0.0.1 localhost # db\n10.0.0.1 DB db.example\n10.0.0.2 db\n198.19.0.32\tdeleted\n";
        let expected = ["127.0.0.1\tlocalhost\n", "10.0.0.1\tdb.example\n", "198.19.0.16\tdb\n"];
        assert_eq!(entries(base, &names(&["db"])), expected);
    }

    #[test]
    fn lines_keep_their_offsets_and_gaps_are_reused() {
        let mut text = arrange("", &entries("", &names(&["api", "web"])));
        let offset = text.find("web");
        let length = text.len();
        for next in [&["web"][..], &["a-longer-name", "web"], &["db", "web"]] {
            let lines = entries("", &names(next));
            text = arrange(&text, &lines);
            assert_eq!(text.find("web"), offset);
            let written = text.split_inclusive('\n').filter(|line| *line != "\n").map(str::to_owned);
            assert_eq!(BTreeSet::from_iter(written), BTreeSet::from_iter(lines));
        }
        assert_eq!(text.len(), length);
    }

    #[test]
    fn leased_file_is_left_for_later() {
        const HOLD_LEASE: &str = "import fcntl, signal, sys; signal.signal(signal.SIGIO, signal.SIG_IGN); \
            file = open(sys.argv[1]); fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK); print(flush=True); sys.stdin.read()";
        let dir = tempfile::tempdir().unwrap();
        let mut files = HostsFiles::new(dir.path());
        let scope = Scope { tenant: "evil".into(), run: None };
        let path = files.acquire("a", &scope, shared(1)).unwrap();

        // The script prints a line once it holds the lease.
        let mut holder = Command::new("python3");
        holder.args(["-c", HOLD_LEASE]).arg(&path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = holder.spawn().unwrap();
        holder.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        assert_eq!(files.write(&path, &scope).unwrap(), None);

        // Waiting closes the script's stdin, so it exits and gives up the lease.
        holder.wait().unwrap();
        assert_eq!(files.write(&path, &scope).unwrap(), Some(0));
    }

    #[test]
    fn tenant_with_many_names_delays_only_its_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = HostsFiles::new(dir.path());
        let scopes = [("evil", Some(1)), ("evil", Some(2)), ("good", None)];
        let paths = scopes.map(|(tenant, run)| {
            let scope = Scope { tenant: format!("{tenant}.0000000000000000"), run };
            files.acquire(&format!("{tenant}{run:?}"), &scope, shared(1)).unwrap()
        });

        let route = |tenant: &str, names| {
            let instance_ips = vec![VirtualIp { host: 16 }.address().to_bits(); names];
            (
                format!("{tenant}/0/web"),
                Route { tenant: tenant.into(), name: "web".into(), instance_ips, ..Route::default() },
            )
        };
        let mut routes = Routes::default();
        routes.apply(RouteUpdate {
            routes: [route("evil", NAMES_PER_UPDATE_MAX), route("good", 1)].into(),
            ..RouteUpdate::default()
        });
        let routes = Arc::new(routes);

        for expected in [[true, false, true], [true, true, true]] {
            files.update(Some(Arc::clone(&routes))).unwrap();
            assert_eq!(
                paths.each_ref().map(|path| fs::read_to_string(path).unwrap().contains("web-0")),
                expected
            );
        }
    }

    #[test]
    fn a_container_file_is_cut_at_a_line_when_it_is_too_large() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("container");
        let line = "10.0.0.1\tpadding\n";
        fs::write(&path, line.repeat(CONTAINER_BYTES_MAX)).unwrap();
        let mut files = HostsFiles::new(dir.path());
        files.update(Some(Arc::default())).unwrap();
        let scope = Scope { tenant: "acme".into(), run: None };
        files.acquire("a.1", &scope, HostsFile::Container(&path)).unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), line.repeat(CONTAINER_BYTES_MAX / line.len()));
    }

    #[test]
    fn hostile_hosts_files_are_safe() {
        let names = names(&["db"]);
        berth_fuzz::check_parser(&["127.0.0.1\tlocalhost\n10.0.0.1 db host1 # a comment\n"], |old| {
            arrange(old, &entries(old, &names)).contains("\tdb\n")
        });
    }
}
