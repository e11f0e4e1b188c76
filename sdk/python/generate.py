"""Build hook that generates the `berth.v1` package from `api.binpb`, the compiled `.proto` files."""

import shutil
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Generate(BuildHookInterface):
    def initialize(self, version, build_data):
        api, source = Path(self.root, "api.binpb"), Path(self.root, "src")
        shutil.rmtree(source / "berth/v1", ignore_errors=True)
        files = FileDescriptorSet.FromString(api.read_bytes()).file
        names = [file.name for file in files if file.package == "berth.v1"]
        options = [f"--descriptor_set_in={api}", f"--python_out={source}", f"--pyi_out={source}"]
        if protoc.main(["protoc", *options, *names]):
            raise RuntimeError(f"cannot generate code from {api}")
        (source / "berth/v1/__init__.py").write_text('"""Generated API messages."""\n')
