"""Build hook that generates the `berth.v1` package from `api.binpb`, the compiled `.proto` files."""

import re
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
        public_files = [file for file in files if file.package == "berth.v1"]
        names = [file.name for file in public_files]
        options = [f"--descriptor_set_in={api}", f"--python_out={source}", f"--pyi_out={source}"]
        if protoc.main(["protoc", *options, *names]):
            raise RuntimeError(f"cannot generate code from {api}")
        for module in source.glob("berth/v1/*_pb2.py"):
            module.write_text(without_version_check(module.read_text()))
        (source / "berth/v1/__init__.py").write_text('"""Generated API messages."""\n')
        (source / "berth/v1/stubs.py").write_text("\n".join(stub_lines(public_files)) + "\n")


def without_version_check(code):
    """Removes the demand for a protobuf runtime as new as the compiler, which dbt does not allow.

    What remains is a serialized descriptor, and the calls that have built its classes since protobuf 3.20.
    """
    check = r"^_runtime_version\.ValidateProtobufRuntimeVersion\(.*?^\)\n"
    code, count = re.subn(check, "", code, flags=re.MULTILINE | re.DOTALL)
    if count != 1:
        raise RuntimeError("cannot find the version check in the generated code")
    return code


def stub_lines(files):
    """Yields a module with a class for each service, whose attributes are its typed methods."""
    yield '"""Generated methods of the API, for `Client.call` and `Client.stream`."""'
    yield "from .._method import StreamingMethod, UnaryMethod"

    classes = {}
    for file in files:
        module = f"{Path(file.name).stem}_pb2"
        classes |= {f".berth.v1.{message.name}": f"{module}.{message.name}" for message in file.message_type}
        yield f"from . import {module}"

    for service in (service for file in files for service in file.service):
        yield f"\n\nclass {service.name}:"
        for method in service.method:
            # The client sends exactly one request per call.
            if method.client_streaming:
                continue
            kind = "StreamingMethod" if method.server_streaming else "UnaryMethod"
            types = f"{classes[method.input_type]}, {classes[method.output_type]}"
            yield f'    {method.name}: {kind}[{types}] = {kind}("{service.name}/{method.name}", {types})'
