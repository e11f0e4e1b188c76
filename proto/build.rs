//! Compiles the .proto files with `protox`, so that `protoc` need not be installed.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let roots = ["proto", "api/proto"];
    let mut files = Vec::new();
    for root in roots {
        collect(Path::new(root), &mut files)?;
        println!("cargo:rerun-if-changed={root}");
    }
    files.sort();

    let mut compiler = protox::Compiler::new(roots)?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    // `file_descriptor_set` drops custom options, so let the compiler encode the descriptors.
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out_dir.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;

    // The agent and peer packages are included from the first pass. berth-api has the messages and clients of
    // the other packages, so only their servers are included, from the second pass.
    let servers = out_dir.join("servers");
    fs::create_dir_all(&servers)?;
    for (dir, with_clients) in [(&out_dir, true), (&servers, false)] {
        // Use ordered maps, so that equal messages encode to equal bytes.
        let mut config = tonic_prost_build::Config::default();
        config.btree_map(["."]).enable_type_names();
        tonic_prost_build::configure()
            .out_dir(dir)
            .build_client(with_clients)
            .bytes(".")
            .codec_path("crate::codec::Codec")
            .extern_path(".berth.v1", "::berth_api::v1")
            .extern_path(".berth.internal.v1", "::berth_api::internal")
            .compile_fds_with_config(compiler.file_descriptor_set(), config)?;
    }
    Ok(())
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.metadata()?.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}
