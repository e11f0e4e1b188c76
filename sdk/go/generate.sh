#!/bin/sh
# Generates the package example/berth/v1 with the standard plugins.
set -eu
protos=../../proto/api/proto
rm -rf berth
protoc -I "$protos" "$protos"/berth/v1/*.proto \
    --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out=paths=source_relative:. \
    --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out=paths=source_relative:.
