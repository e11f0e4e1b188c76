//! Images in the shapes of popular ones. Each prints what it observes, so that runtimes can be compared.
//!
//! A layer is written as a shell script that creates its files in the current directory. A configuration has the
//! fields of `config` in the OCI image specification.

use serde_json::{Value, json};

use super::registry::Image;

/// The small distribution on which most images are based.
const BASE: &str = include_str!("layers/base.sh");

/// Returns an image that adds `layers` to a small distribution, and whose command is a shell script.
pub(super) fn shell(layers: &[&'static str], mut config: Value, script: &str) -> Image {
    config["Cmd"] = json!(["sh", "-ec", script]);
    Image { layers: [&[BASE], layers].concat(), config }
}

/// Returns an image whose entrypoint prints its arguments instead of running them.
pub(super) fn tool() -> Image {
    Image { layers: vec![BASE], config: json!({ "Entrypoint": ["echo", "entrypoint"], "Cmd": ["default"] }) }
}

/// Returns an image like the official one of PostgreSQL, which keeps its data in a volume.
pub(super) fn postgres() -> Image {
    let config = json!({
        "Entrypoint": ["entrypoint"],
        "Cmd": ["count-visits"],
        "Env": ["PGDATA=/var/lib/postgresql/data", "TZ=UTC"],
        "Volumes": { "/var/lib/postgresql/data": {} },
    });
    Image { layers: vec![BASE, include_str!("layers/postgres.sh")], config }
}

/// Returns an image like the official one of nginx, which has its own stop signal.
pub(super) fn nginx() -> Image {
    let config = json!({ "Entrypoint": ["/entrypoint"], "Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT" });
    Image { layers: vec![BASE, include_str!("layers/nginx.sh")], config }
}

/// Returns the images that test who a container runs as, by name.
pub(super) fn users() -> Vec<(&'static str, Image)> {
    vec![
        (
            "named-user",
            shell(
                &["install -d -o 1000 -g 1000 -m 700 home/app home/app/.local"],
                json!({ "User": "app" }),
                "id -un; touch ~/.local/new; ls ~/.local/*; touch /etc/new || echo denied",
            ),
        ),
        // This user has no entry in `/etc/passwd`.
        (
            "numeric-user",
            shell(
                &["install -d -m 770 data"],
                json!({ "User": "1001" }),
                "id -u; id -g; echo $HOME; touch /data/new; whoami || echo nameless",
            ),
        ),
        ("user-and-group", shell(&[], json!({ "User": "app:staff" }), "id -u; id -g; echo $HOME")),
        (
            "supplementary-groups",
            shell(
                &["echo shared > file; chgrp 50 file; chmod 640 file"],
                json!({ "User": "app" }),
                "id -G; cat /file",
            ),
        ),
        // Only the program with the capability can read root's file.
        (
            "file-capabilities",
            shell(
                &[
                    "copy_program /bin/cat /reader; setcap cap_dac_override+ep reader; echo secret > file; chmod 600 file",
                ],
                json!({ "User": "app" }),
                "/reader /file; cat /file || echo denied",
            ),
        ),
        (
            "setuid",
            shell(
                &["copy_program /usr/bin/id /root-id; chmod 4755 root-id"],
                json!({ "User": "app" }),
                "/root-id -u; /root-id -ru",
            ),
        ),
        (
            "su",
            shell(
                &[],
                json!({}),
                "echo new:x:2000:2000::/tmp:/bin/sh >> /etc/passwd; su new -c 'id; touch ~/file'; chroot / true",
            ),
        ),
        // The entrypoint starts as root, and switches to another user.
        (
            "dropped-user",
            shell(
                &[],
                json!({ "Entrypoint": ["gosu", "nobody"] }),
                "id -u; mktemp > /dev/null; touch /dev/shm/new; echo a=b > ${BERTH_OUTPUT-/dev/null}",
            ),
        ),
    ]
}

/// Returns the images that test how layers are combined, by name.
pub(super) fn file_systems() -> Vec<(&'static str, Image)> {
    let scratch = Image {
        layers: vec!["cp $(command -v busybox) id"],
        config: json!({ "Entrypoint": ["/id", "-u"], "User": "65532:65532" }),
    };
    vec![
        ("scratch", scratch),
        (
            "writable-root",
            shell(
                &["mkdir app"],
                json!({ "WorkingDir": "/app" }),
                "touch app.log /etc/new; echo >> /etc/passwd; rm /bin/yes; pwd; ls; stat -c %a:%u / /tmp",
            ),
        ),
        (
            "volume-content",
            shell(
                &["mkdir data; echo seed > data/file; chown -R 1000:50 data"],
                json!({ "User": "app", "Volumes": { "/data": {}, "/absent": {} } }),
                "echo more >> /data/file; cat /data/file; stat -c %u:%g /data /absent",
            ),
        ),
        (
            "tmp-content",
            shell(
                &["mkdir -m 1777 tmp; mkdir -p run/app; echo kept | tee tmp/file > run/app/file"],
                json!({}),
                "cat /tmp/file /run/app/file; cp /bin/busybox /tmp/true; /tmp/true",
            ),
        ),
        // `.wh.NAME` deletes a file of a lower layer, and `.wh..wh..opq` hides all those in its directory.
        (
            "whiteouts",
            shell(
                &[
                    "mkdir -p d/opaque d/gone d/replaced; touch d/opaque/old d/gone/old d/replaced/old d/file d/back",
                    "mkdir -p d/opaque; cd d; touch opaque/.wh..wh..opq opaque/new .wh.gone .wh.file .wh.back replaced",
                    "mkdir -p d/back",
                ],
                json!({}),
                "find /d | sort; mv /d/opaque /d/moved; ls /d/moved",
            ),
        ),
        (
            "links-and-modes",
            shell(
                &[
                    "mkdir -m 2775 d; cd d; echo one > a; ln a b; ln -s /d/a c; mkfifo e; chown -h 7:8 *; touch -hd @1000 *",
                ],
                json!({}),
                "stat -c '%n %h %u:%g %A %Y' /d/*; stat -c %a /d; cat /d/c",
            ),
        ),
        // The first and the last layer have the same content.
        (
            "repeated-layer",
            shell(&["echo one > file", "echo two > file", "echo one > file"], json!({}), "cat /file"),
        ),
    ]
}

/// Returns the images that test the environment in which a command starts, by name.
pub(super) fn environments() -> Vec<(&'static str, Image)> {
    vec![
        ("tool", tool()),
        ("no-workdir", shell(&["echo pwd > job.sh"], json!({}), "sh job.sh; id; echo $HOME $PATH")),
        ("missing-workdir", shell(&[], json!({ "WorkingDir": "/srv/new", "User": "app" }), "pwd")),
        (
            "environment",
            shell(
                &[],
                json!({ "Env": ["PATH=/opt/bin:/bin", "HOME=/opt", "OPTIONS=a=1 b", "EMPTY="] }),
                "echo $PATH $HOME $OPTIONS ${EMPTY-unset} ${LANG-unset}",
            ),
        ),
        // Many images turn their log files into links to the standard output.
        (
            "linked-logs",
            shell(
                &["ln -s /dev/stdout out.log; ln -s /proc/1/fd/1 init.log"],
                json!({ "User": "app" }),
                "echo one > /out.log; echo two > /dev/stderr; echo three > /init.log",
            ),
        ),
        (
            "own-hostname",
            shell(
                &[],
                json!({ "User": "app" }),
                "test $HOSTNAME = $(hostname); test $HOSTNAME = $(cat /etc/hostname); httpd -p 80; echo listening",
            ),
        ),
        (
            "system-files",
            shell(
                &[],
                json!({}),
                "ls /etc/hosts /etc/resolv.conf /etc/mtab /dev/ptmx /dev/tty /dev/full; cat",
            ),
        ),
    ]
}
