use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;

fn read_all(archive: &[u8]) -> io::Result<Vec<(Entry, Vec<u8>)>> {
    let mut reader = Reader::new(archive);
    let mut entries = Vec::new();
    while let Some(entry) = reader.next_entry()? {
        let mut contents = Vec::new();
        reader.by_ref().take(16 << 20).read_to_end(&mut contents)?;
        entries.push((entry, contents));
    }
    Ok(entries)
}

/// Returns one padded entry.
fn entry(entry_type: EntryType, name: &str, contents: &[u8]) -> Vec<u8> {
    let mut header = Header::new_ustar();
    header.set_entry_type(entry_type);
    header.set_path(name).unwrap();
    header.set_size(contents.len() as u64);
    header.set_cksum();

    let mut bytes = [header.as_bytes(), contents].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK_SIZE), 0);
    bytes
}

fn file_with_records(records: &str) -> Vec<u8> {
    [entry(EntryType::XHeader, "pax", records.as_bytes()), entry(EntryType::Regular, "file", b"text")]
        .concat()
}

#[test]
fn value_with_line_feeds_is_one_record() {
    let entries = read_all(&file_with_records("40 SCHILY.xattr.user.a=\n15 path=forged\n\n")).unwrap();
    let [(entry, contents)] = entries.as_slice() else { panic!("{entries:?}") };
    assert_eq!((&*entry.path, &**contents), (&b"file"[..], &b"text"[..]));
    assert_eq!(entry.xattrs, [(b"user.a".to_vec(), b"\n15 path=forged\n".to_vec())]);
}

#[test]
fn malformed_record_is_never_skipped() {
    for records in
        ["x a=b\n", "5 a=b\n", "7 a=b\n", "6 a_b\n", "0 a=b\n", "6 a=b\nrest", "10 size=x\n", "11 path=a\0\n"]
    {
        let error = read_all(&file_with_records(records)).unwrap_err();
        assert!(error.to_string().contains("cannot be parsed"), "{records:?}: {error}");
    }
}

#[test]
fn entry_that_readers_could_understand_differently_is_rejected() {
    let file = file_with_records("10 path=a\n");
    let archives = [
        [entry(EntryType::XHeader, "pax", b"13 size=9999\n"), file.clone()].concat(),
        [entry(EntryType::XHeader, "pax", b"13 size=9999\n"), entry(EntryType::XGlobalHeader, "g", b"")]
            .concat(),
        [entry(EntryType::GNULongName, "long", b"other"), file.clone()].concat(),
        file_with_records("13 size=9999\n8 size=\n"),
        file_with_records("24 GNU.sparse.size=9999\n25 GNU.sparse.realsize=4\n"),
    ];
    for archive in archives {
        let error = read_all(&archive).unwrap_err();
        assert!(error.to_string().contains("contradict each other"), "{error}");
    }

    // `git archive` writes a global header first.
    read_all(&[entry(EntryType::XGlobalHeader, "g", b"6 a=b\n"), file].concat()).unwrap();
}

#[test]
fn times_keep_their_sign_and_fraction() {
    for (records, seconds, nanoseconds) in
        [("15 mtime=-1.25\n", -2, 750_000_000), ("22 mtime=7.0000000019\n", 7, 1), ("11 mtime=7\n", 7, 0)]
    {
        let entries = read_all(&file_with_records(records)).unwrap();
        assert_eq!(entries[0].0.modified, Some(Time { seconds, nanoseconds }));
    }
}

#[test]
fn archive_may_end_after_any_contents_but_not_before() {
    let archive = file_with_records("8 uid=7\n");
    let contents_end = 3 * BLOCK_SIZE + 4;
    for length in 1..=archive.len() {
        let cut = &archive[..length];
        assert_eq!(read_all(cut).is_ok(), length >= contents_end, "{length}");

        let mut skipping = Reader::new(cut);
        let skipped = skipping.next_entry().and_then(|_| skipping.next_entry());
        assert_eq!(skipped.is_ok(), length >= contents_end, "{length}");
        assert!(skipping.finish(0).is_err());
    }
}

#[test]
fn block_of_zeros_does_not_hide_later_entries() {
    let file = entry(EntryType::Regular, "file", b"text");
    read_all(&[&file[..], &[0; BLOCK_SIZE], &file].concat()).unwrap_err();
}

#[test]
fn reads_long_names_and_sparse_files_of_gnu_tar_in_every_format() {
    let dir = tempfile::tempdir().unwrap();
    let name = format!("line\nfeed{}", "n".repeat(150));
    let file = fs::File::create(dir.path().join(&name)).unwrap();
    // The map of this many regions needs several blocks.
    for region in 0..70 {
        file.write_all_at(b"data", region * 65_536 + 9_000).unwrap();
    }
    file.set_len(5 << 20).unwrap();
    std::os::unix::fs::symlink(&name, dir.path().join("link")).unwrap();

    for format in ["-Hgnu", "-Holdgnu", "-Hpax --sparse-version=0.0", "-Hpax --sparse-version=0.1", "-Hpax"] {
        let mut tar = Command::new("tar");
        tar.args(format.split(' ')).args([
            "--sparse",
            "--owner=a:3000000",
            "--no-unquote",
            "-c",
            &name,
            "link",
        ]);
        let entries = read_all(&tar.current_dir(&dir).output().unwrap().stdout).unwrap();

        let [(sparse, contents), (link, _)] = entries.as_slice() else { panic!("{format}") };
        assert_eq!(
            (&*sparse.path, sparse.size, sparse.user),
            (name.as_bytes(), 5 << 20, 3_000_000),
            "{format}"
        );
        assert!(*contents == fs::read(dir.path().join(&name)).unwrap(), "{format}");
        assert_eq!((link.kind, &*link.link_target), (Kind::Symlink, name.as_bytes()), "{format}");
    }
}

#[test]
fn hostile_archives_are_safe() {
    let home = tempfile::tempdir().unwrap();
    let outside = berth_fuzz::archive::Outside::new(home.path()).unwrap();
    berth_fuzz::on_small_stack(|| {
        for mut fuzzer in berth_fuzz::cases(1_000) {
            let mut archive = outside.attack(&mut fuzzer);
            if fuzzer.one_in(2) {
                fuzzer.mutate_bytes(&mut archive);
            }
            let _ = read_all(&archive);
        }
    });
}
