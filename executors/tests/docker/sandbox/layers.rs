//! Tests of unusual and hostile layers.
//!
//! A layer is a tar archive, to which `entry(type, name, mode, owner, contents)` adds an entry. In the OCI
//! format, the *whiteout* `.wh.NAME` deletes `NAME` from the lower layers, and `.wh..wh..opq` hides all that
//! they have in its directory.
//!
//! `host.script(image, text)` describes a container that runs a shell script, and `agent.output` runs it,
//! expects success and returns its stdout. `registry.push(tag, config, layers)` adds an image. The image
//! `base` has a shell and the users `root` and `app` (UID 1000).

use std::fs;
use std::process::Command;

use berth_fuzz::archive::Outside;
use tar::EntryType::{Block, Directory, Fifo, GNULongName, Regular, XHeader};

use super::{CACHE_BYTES, Host, Layer};

#[test]
fn whiteouts_apply_only_to_lower_layers_in_any_order() {
    let Some(host) = Host::new() else { return };
    let lower = Layer::base()
        .file("d/gone", "")
        .file("d/opaque/old", "")
        .file("d/opaque/sub/old", "")
        .file("d/kept", "k");
    let upper = Layer::default()
        .file("d/.wh.gone", "")
        .file("d/opaque/sub/new", "")
        .file("d/opaque/.wh..wh..opq", "")
        .file("d/own", "")
        .file("d/.wh.own", "")
        .hard_link("d/link", "d/kept");
    host.registry.push("two", "{}", &[lower.clone(), upper.gzipped()]);
    host.registry.push("one", "{}", &[lower]);

    let mut agent = host.start();
    let mut files = |image| agent.output(&host.script(image, "cd /d; find * -type f | sort | xargs"));
    assert_eq!(files("two"), "kept link opaque/sub/new own\n");
    assert_eq!(files("one"), "gone kept opaque/old opaque/sub/old\n");
}

#[test]
fn layers_of_other_tools_run_unless_their_contents_are_truncated() {
    let Some(host) = Host::new() else { return };
    let plain = Layer::default().file("note", "text");
    let cut = |bytes: usize| Layer(plain.0[..512 + bytes].to_vec());
    let record = b"40 SCHILY.xattr.user.a=\n15 path=forged\n\n";
    let with_line_feeds = Layer::default().entry(XHeader, "pax", 0, 0, record).file("note", "text");

    let mut agent = host.start();
    for layer in [cut(4), with_line_feeds, plain.clone().compressed("xz"), plain.clone().compressed("bzip2")]
    {
        host.registry.push("tool", "{}", &[Layer::base(), layer]);
        assert_eq!(agent.output(&host.script("tool", "cat /note")), "text");
    }

    host.registry.push("tool", "{}", &[cut(3)]);
    assert!(agent.pull(&host.script("tool", "")).unwrap_err().contains("ends in the middle"));
}

#[test]
fn owners_and_modes_survive_and_are_harmless_on_the_host() {
    let Some(host) = Host::new() else { return };
    let lower = Layer::base().entry(Directory, "private", 0o700, 1_000_700_000, b"");
    let upper =
        Layer::default().entry(Regular, "private/setuid", 0o4755, 0, b"").entry(Block, "disk", 0o666, 0, b"");
    host.registry.push("owners", r#"{"User": "1000700000"}"#, &[lower, upper]);

    let script = "id -u; stat -c '%u %a' /private /private/setuid; test ! -e /disk";
    assert_eq!(host.start().output(&host.script("owners", script)), "1000700000\n1000700000 700\n0 4755\n");

    // On the host, root's set-user-ID file belongs to an ID far above those of real users.
    let found = Command::new("find")
        .arg(host.path("layers"))
        .args(["-name", "setuid", "-printf", "%U"])
        .output()
        .unwrap();
    assert!(String::from_utf8(found.stdout).unwrap().parse::<u32>().unwrap() > 1 << 30);
}

#[test]
fn links_and_whiteouts_cannot_reach_the_host() {
    let Some(host) = Host::new() else { return };
    let outside = tempfile::tempdir().unwrap();
    let dir = outside.path().to_str().unwrap();
    fs::write(outside.path().join("victim"), "intact").unwrap();
    Command::new("chmod").args(["-R", "777", dir]).status().unwrap();
    let climb = format!("{}{dir}", "../".repeat(12));

    let agent = host.start();
    let link = Layer::default().symlink("out", dir);
    for layers in [
        vec![Layer::default().file(&format!("{climb}/victim"), "changed")],
        vec![Layer::default().file(&format!("{dir}/new"), "")],
        vec![link.clone().file("out/victim", "changed")],
        vec![link.clone(), Layer::default().file("out/.wh.victim", "")],
        vec![link, Layer::default().file("out/.wh..wh..opq", "")],
        vec![Layer::default().symlink("out", &climb).file("out/new", "")],
        // A whiteout for `..`.
        vec![Layer::default().file(".wh...", "")],
    ] {
        host.registry.push("hostile", "{}", &layers);
        // It does not matter whether the image is refused, or the entry ends up inside it.
        let _ = agent.pull(&host.script("hostile", ""));
        assert_eq!(fs::read_to_string(outside.path().join("victim")).unwrap(), "intact");
        assert_eq!(fs::read_dir(dir).unwrap().count(), 1);
    }

    host.registry.push("thief", "{}", &[Layer::default().hard_link("copy", &format!("{climb}/victim"))]);
    assert!(agent.pull(&host.script("thief", "")).unwrap_err().contains("No such file"));
}

#[test]
fn hostile_image_changes_nothing_outside_its_directory() {
    let Some(host) = Host::new() else { return };
    let agent = host.start();
    let mut accepted = 0;
    for mut fuzzer in berth_fuzz::cases(40) {
        let home = tempfile::tempdir().unwrap();
        let outside = Outside::new(home.path()).unwrap();
        let layers: Vec<Layer> = (0..=fuzzer.below(2)).map(|_| Layer(outside.attack(&mut fuzzer))).collect();
        host.registry.push("hostile", "{}", &layers);

        match agent.pull(&host.script("hostile", "")) {
            Ok(_) => accepted += 1,
            Err(cause) => assert!(!cause.contains("without a result"), "{cause}"),
        }
        assert!(outside.is_unchanged());
    }
    assert!(accepted > 0);
}

#[test]
fn bombs_are_refused_and_leave_nothing() {
    let Some(host) = Host::new() else { return };
    let zeros = vec![0; usize::try_from(CACHE_BYTES).unwrap() + 1];

    // Even empty files count toward the size limit.
    let many_files =
        (0..CACHE_BYTES / 4096).fold(Layer::default(), |layer, n| layer.file(&n.to_string(), ""));
    let deep = "d/".repeat(300).into_bytes();

    let agent = host.start();
    for (layer, expected) in [
        (Layer::default().entry(Regular, "zeros", 0o644, 0, &zeros), "unpacks to more than"),
        (many_files, "unpacks to more than"),
        (
            Layer::default().entry(GNULongName, "name", 0, 0, &zeros[..8 << 20]).file("a", ""),
            "header is too large",
        ),
        (Layer::default().entry(GNULongName, "name", 0, 0, &deep).file("a", ""), "directories deep"),
        (Layer::default().entry(Fifo, "etc/passwd", 0o644, 0, b""), "not a text file"),
    ] {
        host.registry.push("bomb", "{}", &[layer.gzipped()]);
        let launch = host.script("bomb", "");
        let cause = agent.pull(&launch).unwrap_err();
        assert!(cause.contains(expected), "{cause}");
        super::wait_for("the removal", || !launch.dir.join("pull").exists());
    }
}
