//! The private `/tmp`, `/proc` and `/dev` of a task.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

use super::plan::{Part, Plan, c_string};
use super::{Piece, RootFor};

/// Files of `/proc` that tell about the whole machine or change it. The task finds them empty.
const MASKED: [&str; 7] =
    ["kcore", "key-users", "keys", "latency_stats", "sched_debug", "sysrq-trigger", "timer_list"];
/// Directories of `/proc` that change the machine.
const SETTINGS: [&str; 4] = ["bus", "fs", "irq", "sys"];
/// The devices that a task can use.
const DEVICES: [&str; 6] = ["full", "null", "random", "tty", "urandom", "zero"];
/// Names in `/dev` that are links everywhere.
const DEVICE_LINKS: [(&str, &str); 5] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
];

const ONLY_DATA: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);
pub(super) const TMP: &str = "/tmp";
pub(super) const SHARED_MEMORY: &str = "/dev/shm";

pub(super) fn shared_memory(at: CString) -> Piece {
    Piece::Mount { kind: c"tmpfs", at, flags: ONLY_DATA, options: c"mode=1777" }
}

impl Plan {
    /// Makes `/tmp`, which is the directory `tmp` of the attempt, `/dev/shm`, and `/proc` without what belongs to
    /// the whole machine.
    pub(super) fn own_file_systems(&mut self, tmp: &Path) -> io::Result<()> {
        let inside = |plan: &mut Plan, path: &Path| {
            plan.dir(path)?;
            let at = plan.inside(path)?;
            plan.root.changeable.push(at.clone());
            Ok::<_, io::Error>(at)
        };
        let options = match self.whom {
            RootFor::OneTask => {
                let at = inside(self, Path::new(TMP))?;
                self.root.fixed.push(Piece::Show { from: c_string(tmp)?, at });
                let at = inside(self, Path::new(SHARED_MEMORY))?;
                self.root.fixed.push(shared_memory(at));
                c""
            }
            RootFor::WarmSandbox => {
                self.dir(Path::new(TMP))?;
                self.dir(Path::new(SHARED_MEMORY))?;
                // The init of a base is in the network of the machine, and `/proc/1/net` would tell of that.
                c"hidepid=ptraceable"
            }
        };
        let proc = Path::new("/proc");
        let at = inside(self, proc)?;
        self.root.fixed.push(Piece::Mount { kind: c"proc", at, flags: ONLY_DATA, options });
        for name in MASKED {
            let path = proc.join(name);
            if path.exists() {
                let piece = Piece::Show { from: c"/dev/null".into(), at: self.inside(&path)? };
                self.root.fixed.push(piece);
            }
        }
        for name in SETTINGS {
            let path = proc.join(name);
            if path.exists() {
                let own = self.inside(&path)?;
                self.root.fixed.push(Piece::Show { from: own.clone(), at: own });
            }
        }
        Ok(())
    }

    pub(super) fn devices(&mut self, more: &[PathBuf]) -> io::Result<()> {
        for path in DEVICES.iter().map(|name| Path::new("/dev").join(name)).chain(more.iter().cloned()) {
            if path.exists() {
                self.file(&path)?;
                self.show(&path, &path, Part::Devices)?;
            }
        }
        for (at, to) in DEVICE_LINKS {
            self.link(at, to)?;
        }
        let terminals = Path::new("/dev/pts");
        self.dir(terminals)?;
        let (at, flags) = (self.inside(terminals)?, MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC);
        let options = c"newinstance,ptmxmode=0666,mode=0620";
        self.root.devices.push(Piece::Mount { kind: c"devpts", at, flags, options });
        Ok(())
    }
}
