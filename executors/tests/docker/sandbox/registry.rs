//! Layers with arbitrary entries, and a registry that misbehaves on request. A real one would do neither.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::{fs, thread};

use berth_shim::image::digest_of;
use serde_json::{Value, json};
use tar::{EntryType, Header};

/// A tar archive whose names are not checked.
#[derive(Clone, Default)]
pub(super) struct Layer(pub(super) Vec<u8>);

impl Layer {
    /// Returns a layer with BusyBox, and the users `root` and `app`.
    pub(super) fn base() -> Layer {
        let mut layer = Layer::default()
            .entry(EntryType::Directory, "bin", 0o755, 0, b"")
            .entry(EntryType::Directory, "etc", 0o755, 0, b"")
            .entry(EntryType::Regular, "bin/busybox", 0o755, 0, &fs::read("/bin/busybox").unwrap())
            .file("etc/passwd", "root::0:0::/root:/bin/sh\napp::1000:1000::/home/app:/bin/sh\n")
            .file("etc/group", "root:x:0:\napp:x:1000:\n");
        let applets = Command::new("/bin/busybox").arg("--list").output().unwrap().stdout;
        for applet in String::from_utf8(applets).unwrap().lines().filter(|name| *name != "busybox") {
            layer = layer.symlink(&format!("bin/{applet}"), "busybox");
        }
        layer
    }

    pub(super) fn file(self, name: &str, text: &str) -> Layer {
        self.entry(EntryType::Regular, name, 0o644, 0, text.as_bytes())
    }

    pub(super) fn symlink(self, name: &str, target: &str) -> Layer {
        self.entry(EntryType::Symlink, name, 0o777, 0, target.as_bytes())
    }

    pub(super) fn hard_link(self, name: &str, target: &str) -> Layer {
        self.entry(EntryType::Link, name, 0o644, 0, target.as_bytes())
    }

    /// Adds an entry. The `contents` of a link are its target.
    pub(super) fn entry(
        mut self,
        kind: EntryType,
        name: &str,
        mode: u32,
        owner: u64,
        mut contents: &[u8],
    ) -> Layer {
        let mut header = Header::new_gnu();

        // Write the name directly, because `set_path` rejects `..` and absolute paths.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        if matches!(kind, EntryType::Link | EntryType::Symlink) {
            header.set_link_name_literal(std::mem::take(&mut contents)).unwrap();
        }
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner);
        header.set_size(contents.len() as u64);
        header.set_cksum();

        self.0.extend(header.as_bytes());
        self.0.extend(contents);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    pub(super) fn gzipped(self) -> Layer {
        self.compressed("gzip")
    }

    pub(super) fn compressed(self, program: &str) -> Layer {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, self.0).unwrap();
        Layer(Command::new(program).args(["-1", "-c"]).arg(file.path()).output().unwrap().stdout)
    }

    pub(super) fn digest(&self) -> String {
        digest_of(&self.0)
    }
}

/// A departure from serving what was pushed.
pub(super) enum Fault {
    /// A status and further header lines.
    Status(u16, String),
    Body(Vec<u8>),
    /// Sends half of the body, and then waits until the client disconnects.
    Stall,
}

type Interceptor = Box<dyn Fn(&str) -> Option<Fault> + Send>;

#[derive(Default)]
struct State {
    /// By tag or digest. All repositories have the same contents.
    contents: HashMap<String, Vec<u8>>,
    interceptor: Option<Interceptor>,
    requests: Vec<String>,
}

pub(super) struct Registry {
    pub(super) address: String,
    state: Arc<Mutex<State>>,
}

impl Registry {
    pub(super) fn start() -> Registry {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let registry =
            Registry { address: listener.local_addr().unwrap().to_string(), state: Arc::default() };
        let state = Arc::downgrade(&registry.state);
        thread::spawn(move || {
            while let (Ok((stream, _)), Some(state)) = (listener.accept(), state.upgrade()) {
                thread::spawn(move || serve(&stream, &state));
            }
        });
        registry
    }

    pub(super) fn name(&self, tag: &str) -> String {
        format!("{}/test:{tag}", self.address)
    }

    /// Adds an image, and returns its digest. `config` is JSON, such as `{"User": "app"}`.
    pub(super) fn push(&self, tag: &str, config: &str, layers: &[Layer]) -> String {
        // The diff IDs are right only for layers that are not compressed. The sandbox does not use them.
        let configuration = json!({
            "os": "linux",
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "config": config.parse::<Value>().unwrap(),
            "rootfs": { "type": "layers", "diff_ids": Vec::from_iter(layers.iter().map(Layer::digest)) },
        });
        self.push_with_configuration(tag, &configuration.to_string(), layers)
    }

    /// Like [`Registry::push`], with the text of the whole configuration.
    pub(super) fn push_with_configuration(&self, tag: &str, config: &str, layers: &[Layer]) -> String {
        let contents = &mut self.state.lock().unwrap().contents;
        let mut add = |bytes: &[u8]| {
            contents.insert(digest_of(bytes), bytes.to_vec());
            json!({ "mediaType": "application/octet-stream", "digest": digest_of(bytes), "size": bytes.len() })
        };

        let layers: Vec<Value> = layers.iter().map(|layer| add(&layer.0)).collect();
        let manifest = json!({ "schemaVersion": 2, "config": add(config.as_bytes()), "layers": layers });

        let manifest = manifest.to_string().into_bytes();
        add(&manifest);
        contents.insert(tag.to_owned(), manifest.clone());
        digest_of(&manifest)
    }

    /// Sets a function that sees the head of each request.
    pub(super) fn intercept(&self, interceptor: impl Fn(&str) -> Option<Fault> + Send + 'static) {
        self.state.lock().unwrap().interceptor = Some(Box::new(interceptor));
    }

    pub(super) fn count_requests(&self, containing: &str) -> usize {
        self.state.lock().unwrap().requests.iter().filter(|head| head.contains(containing)).count()
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Option<()> {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
    let head = head.join("\n");

    // The last segment of the request's path is the tag or digest.
    let name = head.split(' ').nth(1)?.rsplit('/').next()?;

    let (stored, fault) = {
        let mut state = state.lock().unwrap();
        state.requests.push(head.clone());
        (state.contents.get(name).cloned(), state.interceptor.as_ref().and_then(|intercept| intercept(&head)))
    };
    let stalls = matches!(fault, Some(Fault::Stall));
    let (status, headers, body) = match (fault, stored) {
        (Some(Fault::Status(status, headers)), _) => (status, headers, Vec::new()),
        (Some(Fault::Body(body)), _) | (_, Some(body)) => (200, String::new(), body),
        (_, None) => (404, String::new(), Vec::new()),
    };

    write!(
        stream,
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n",
        body.len()
    )
    .ok()?;
    if stalls {
        stream.write_all(&body[..body.len() / 2]).ok()?;
        lines.next();
    } else if !head.starts_with("HEAD") {
        stream.write_all(&body).ok()?;
    }
    Some(())
}
