//! OCI image layouts. Their layers are unpacked by the same code as the archives that a task downloads.

use std::fs;
use std::path::Path;

use berth_fuzz::archive::Outside;
use berth_fuzz::{Acceptance, cases, on_small_stack};
use berth_shim::sandbox::image::Image;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

/// Stores a blob in a layout, and returns its descriptor.
fn blob(layout: &Path, bytes: &[u8]) -> Value {
    let hex: String = digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    fs::write(layout.join("blobs/sha256").join(&hex), bytes).unwrap();
    json!({ "digest": format!("sha256:{hex}") })
}

#[test]
fn hostile_image_changes_nothing_outside_its_directory() {
    on_small_stack(|| {
        let mut acceptance = Acceptance::default();
        for mut fuzzer in cases(300) {
            let home = tempfile::tempdir().unwrap();
            let layout = home.path().join("image");
            let outside = Outside::new(home.path()).unwrap();
            fs::create_dir_all(layout.join("blobs/sha256")).unwrap();
            fs::write(layout.join("oci-layout"), "{}").unwrap();
            let layers: Vec<Value> =
                (0..=fuzzer.below(3)).map(|_| blob(&layout, &outside.attack(&mut fuzzer))).collect();
            let mut encode = |value: Value| {
                let mut text = value.to_string();
                if fuzzer.one_in(10) {
                    fuzzer.mutate_text(&mut text);
                }
                text.into_bytes()
            };
            let config = blob(&layout, &encode(json!({ "config": { "Env": ["A=1", "B"] } })));
            let manifest = blob(&layout, &encode(json!({ "config": config, "layers": layers })));
            fs::write(layout.join("index.json"), encode(json!({ "manifests": [manifest] }))).unwrap();

            let unpacked = home.path().join("unpacked");
            let image = Image::open(&layout, &unpacked);
            assert!(image.iter().all(|image| image.root.starts_with(&unpacked)));
            assert!(outside.is_unchanged(), "{image:?}");
            acceptance.record(image.is_ok());
        }
        acceptance.check();
    });
}
