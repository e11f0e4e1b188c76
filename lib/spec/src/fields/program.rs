//! The tables of programs and containers, and of what they are given.

use berth_types::job_spec::Rights;

use super::DAY;
use crate::reader::Slot;
use crate::reader::object::object;
use crate::shape::amount::Memory;
use crate::shape::collection::OneOrMore;
use crate::shape::duration::DurationIn;
use crate::shape::number::IntIn;
use crate::shape::program::{Checksum, Command, Ports, VolumePath};
use crate::shape::template::{AnyText, TemplateText};
use crate::shape::text::{Flag, FreeText, Name};

object! {
    /// A program of the node.
    ExecFields, "exec" {
        /// The program and its arguments; no shell looks at them.
        required command: Command, aka "cmd", aka "args", aka "argv", aka "script", aka "run";
        /// An image in the node's `image_dir`, which the task sees in place of the node's own programs and settings: a
        /// root file system or an OCI layout. Under `berth dev`, images are in the folder `images`.
        optional image: Name, aka "rootfs", aka "chroot";
    }
}

object! {
    /// A container of the Docker engine.
    DockerFields, "docker" {
        /// The image, with its tag.
        required image: TemplateText, aka "img", aka "container";
        /// What runs in it in place of the image's own command.
        optional command: Command, aka "cmd", aka "args", aka "argv";
        /// What runs in place of the image's entrypoint.
        optional entrypoint: OneOrMore<FreeText>, aka "entry_point";
        /// Its working directory. Without it, that of the image, or else a directory of the task's own.
        optional work_dir: VolumePath, aka "workdir", aka "working_dir", aka "working_directory", aka "workingdir";
        /// Directories in memory that are empty at the start, such as `/run`.
        optional tmpfs: OneOrMore<VolumePath>;
        /// The size of `/dev/shm`.
        optional shared_memory: Memory, aka "shm_size", aka "shm", aka "ipc";
        /// Whether it can change its own copy of the image.
        optional writable: Flag = "false", aka "read_write";
        /// Ports that others reach through the node, by name: `http: 80` for any free port of the node, `http: "8080:80"`
        /// for its port 8080. `berth run show RUN --tasks` shows them, and the task finds them in `BERTH_PORT_HTTP`.
        optional ports: Ports, aka "port", aka "publish", aka "expose";
    }
}

object! {
    /// Simulated work.
    FakeFields, "fake" {
        /// How long an attempt runs.
        optional runs_for: DurationIn<0, { 366 * DAY }> = "0s", aka "duration", aka "sleep";
        /// How many attempts fail first, with exit code 1.
        optional fail_first: IntIn<0, 1_000_000> = "0";
        /// The exit code of those after that.
        optional exit_code: IntIn<0, 255> = "0", aka "exit";
        /// What it writes to its output file, lines of `key=value`.
        optional output: FreeText, aka "outputs";
    }
}

object! {
    /// What a task may do beyond the usual. The policy of its node needs the same words.
    RightsFields, "rights" {
        /// The number of the user that it is, in place of a user of its run's own; `0` is root.
        optional user: IntIn<0, { u32::MAX as u64 - 1 }>, aka "uid", aka "run_as_user", aka "runasuser";
        /// Capabilities of Linux, such as `NET_BIND_SERVICE`.
        optional capabilities: OneOrMore<FreeText>, aka "cap_add", aka "caps";
        /// Devices of the node, such as `/dev/fuse`.
        optional devices: OneOrMore<FreeText>, aka "device";
        /// Whether no system call is denied.
        optional all_system_calls: Flag = "false", aka "seccomp";
        /// Whether a container is not kept from anything.
        optional privileged: Flag = "false";
    }
}

impl RightsFields {
    pub(crate) fn rights(&self) -> Option<Rights> {
        let texts = |slot: &Slot<OneOrMore<FreeText>>| {
            let texts = slot.value().map_or(&[][..], |texts| &texts.0);
            texts.iter().map(|text| text.value.0.clone()).collect()
        };
        Some(Rights {
            user: self.user.value().and_then(|user| u32::try_from(user.0).ok()),
            capabilities: texts(&self.capabilities),
            devices: texts(&self.devices),
            all_system_calls: self.all_system_calls.value()?.0,
            privileged: self.privileged.value()?.0,
        })
    }
}

object! {
    /// A volume, and where a task sees it.
    VolumeFields, "volume" {
        /// Its name within the tenant.
        required name: Name, aka "volume", aka "source";
        /// The full path.
        required path: VolumePath, aka "target", aka "destination", aka "mount_path", aka "mountpath";
        /// Whether the task cannot change it.
        optional read_only: Flag = "false", aka "readonly", aka "ro";
    }
}

object! {
    /// A file that a task finds in its working directory: `text`, or `url` and `checksum`.
    FileFields, "file" {
        /// What is in it. Variables are replaced.
        optional text: AnyText, aka "content", aka "data";
        /// The name of a secret that is in it.
        optional secret: FreeText;
        /// Where the node fetches it, with `http` or `https`.
        optional url: TemplateText, aka "source", aka "from";
        /// What it must be: `sha256:` and 64 hexadecimal digits.
        optional checksum: Checksum, aka "sha256", aka "hash", aka "digest";
        /// Whether it is an archive (tar, also with gzip or zstd) that becomes a directory.
        optional unpack: Flag = "false", aka "extract", aka "archive";
        /// Whether it can be run.
        optional executable: Flag = "false", aka "mode", aka "perms";
    }
}
