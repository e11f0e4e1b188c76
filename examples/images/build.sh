#!/bin/sh
# Builds the images for the container examples. Usage: build.sh [NAME...], such as build.sh python nginx.
# Outside `berth dev`, the node's policy must offer them: images = [{ name = "berth-example-*" }]
set -e
cd "$(dirname "$0")"
if ! docker image inspect debian:12 > /dev/null 2>&1 && ! docker pull debian:12; then
    echo "no registry available: building debian:12 from Debian packages (requires mmdebstrap and root)"
    # A pipe would import an empty image if mmdebstrap failed.
    root=$(mktemp --suffix .tar)
    trap 'rm -f "$root"' EXIT
    mmdebstrap --variant=minbase --quiet bookworm "$root"
    # A host without a registry often gets its packages from a mirror, whose certificate authority the builds must trust too.
    if [ -d /usr/local/share/ca-certificates ]; then
        tar --append --dereference --file "$root" --directory / ./usr/local/share/ca-certificates
    fi
    docker import "$root" debian:12
fi
for name in ${*:-python postgres nginx spark}; do
    docker build --network host --tag "berth-example-$name" "$name"
done
