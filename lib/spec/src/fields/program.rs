//! Field definitions for executors, security settings, volumes and files.

use berth_types::job_spec::SecurityOptions;

use crate::reader::Slot;
use crate::reader::object::object;
use crate::shape::amount::Memory;
use crate::shape::collection::OneOrMore;
use crate::shape::program::{Checksum, Command, Entrypoint, Ports, VolumePath, WorkDir};
use crate::shape::secret::SecretName;
use crate::shape::template::{AnyText, OutputReference, TemplateText};
use crate::shape::text::{Flag, FreeText};
use crate::shape::{integer, millis};

object! {
    /// Runs a command on the node.
    ExecFields, "exec" {
        /// Executable and arguments. They are not interpreted by a shell. An argument that contains
        /// `${params.NAME[*]}` or `${tasks.NAME.outputs.KEY[*]}` is repeated for each value of the list.
        required command: Command, with Variables, aka "cmd", aka "args", aka "argv", aka "script", aka "run";
    }
}

object! {
    /// Runs an image, as `docker run` does.
    ContainerFields, "container" {
        /// Image name and tag. Required, unless the job's `defaults` set it.
        optional image: TemplateText, with Variables, aka "img", aka "container";
        /// Name of a secret with credentials for the image's registry: `USER:PASSWORD`, or the contents of the
        /// `config.json` that `docker login` writes.
        optional pull_secret: SecretName, aka "image_pull_secret", aka "imagepullsecrets", aka "auth";
        /// Overrides the image's command.
        optional command: Command, with Variables, aka "cmd", aka "args", aka "argv";
        /// Overrides the image's entrypoint, and with it the image's command. `[]` clears both.
        optional entrypoint: Entrypoint, aka "entry_point";
        /// Working directory. Defaults to the image's. If that sets none, the task starts where its upload or its
        /// relative `files` are, or else in `/`.
        optional work_dir: WorkDir, aka "workdir", aka "working_dir", aka "working_directory", aka "workingdir";
        /// Paths at which to mount an empty tmpfs, such as `/run`.
        optional tmpfs: OneOrMore<VolumePath>;
        /// Size of `/dev/shm`.
        optional shared_memory: Memory, aka "shm_size", aka "shm", aka "ipc";
        /// Named ports to publish on the node. `http: 80` uses any free host port, and `http: "8080:80"` uses
        /// host port 8080 if the node's policy allows it. The assigned ports are shown by
        /// `berth run show RUN --tasks` and passed to the task in variables like `BERTH_PORT_HTTP`.
        optional ports: Ports, aka "port", aka "publish", aka "expose";
    }
}

object! {
    /// Simulates work, for testing.
    FakeFields, "fake" {
        /// Duration of each attempt.
        optional runs_for: millis!(FAKE_DURATION) = "0s", aka "duration", aka "sleep";
        /// Number of initial attempts that fail with exit code 1.
        optional fail_first: integer!(FAKE_FAILURES) = "0";
        /// Exit code of the attempts after the first `fail_first` attempts.
        optional exit_code: integer!(FAKE_EXIT_CODE) = "0", aka "exit";
        /// Contents of the output file, as `key=value` lines.
        optional output: FreeText, aka "outputs";
    }
}

object! {
    /// Additional privileges for a task. Each must be allowed by the setting of the same name in the node's
    /// policy.
    RightsFields, "security" {
        /// User ID to run as, instead of the ID allocated to the run. `0` is root.
        optional user: integer!(USER), aka "uid", aka "run_as_user", aka "runasuser";
        /// Linux capabilities to grant, such as `NET_BIND_SERVICE`.
        optional capabilities: OneOrMore<FreeText>, aka "cap_add", aka "caps";
        /// Host devices to expose, such as `/dev/fuse`.
        optional devices: OneOrMore<FreeText>, aka "device";
        /// Disables the seccomp filter.
        optional disable_seccomp: Flag = "false", aka "seccomp";
        /// Runs the container in privileged mode, without isolation.
        optional privileged: Flag = "false";
    }
}

impl RightsFields {
    pub(crate) fn rights(&self) -> Option<SecurityOptions> {
        let strings = |slot: &Slot<OneOrMore<FreeText>>| {
            let strings = slot.value().map_or(&[][..], |strings| &strings.0);
            strings.iter().map(|text| text.value.0.clone()).collect()
        };
        Some(SecurityOptions {
            user: self.user.value().and_then(|user| u32::try_from(user.0).ok()),
            capabilities: strings(&self.capabilities),
            devices: strings(&self.devices),
            disable_seccomp: self.disable_seccomp.value()?.0,
            privileged: self.privileged.value()?.0,
        })
    }
}

object! {
    /// A volume and its mount point.
    VolumeFields, "volume" {
        /// Volume name, unique within the tenant. In a `kind: Service`, it can contain `${instance.index}`.
        required name: FreeText, aka "volume", aka "source";
        /// Absolute path at which the volume is mounted.
        required path: VolumePath, aka "target", aka "destination", aka "mount_path", aka "mountpath";
        /// Mounts the volume read-only.
        optional read_only: Flag = "false", aka "readonly", aka "ro";
        /// Writes to the volume although a service owns it, or other instances write to it too. The programs must
        /// coordinate their writes.
        optional shared: Flag = "false";
    }
}

object! {
    /// A file created for the task, from `text`, `output`, `outputs`, or `url` and `checksum`.
    FileFields, "file" {
        /// File contents. Variables are expanded.
        optional text: AnyText, with Variables, aka "content", aka "data";
        /// One value of an output, such as `tasks.train.outputs.model` or `task.value`. The file gets its text,
        /// or its contents if it was written as `KEY<PATH`.
        optional output: OutputReference;
        /// Like `output`, for any number of values. Creates a directory whose file `values` has one line per
        /// value. A value that is a file is listed as `blob:NAME`, and is in the directory as `NAME`.
        optional outputs: OutputReference;
        /// HTTP or HTTPS URL that the node downloads the file from.
        optional url: TemplateText, with Variables, aka "source", aka "from";
        /// Expected checksum: `sha256:` followed by 64 hexadecimal digits.
        optional checksum: Checksum, aka "sha256", aka "hash", aka "digest";
        /// Extracts an `output` or a download into a directory. It must be a tar archive, optionally compressed
        /// with gzip, zstd, bzip2 or xz.
        optional unpack: Flag = "false", aka "extract", aka "archive";
        /// Makes the file executable.
        optional executable: Flag = "false", aka "mode", aka "perms";
    }
}
