# Builds images from the directories `base`, `lower` and `upper`. It pushes them to `$repository`, and copies some into
# the directory `images`. Their settings are `$user`, `$work_dir`, `$variable` and `$argument`.
(cd base; copy_program "$(command -v getfattr)" /usr/bin/getfattr)
install inspect base/inspect
mkdir -p lower/data/deleted/below lower/data/replaced images
echo file > upper/data/replaced
echo file > lower/data/becomes-directory
mkdir upper/data/becomes-directory

export HOME=$PWD TMPDIR=$PWD NO_PROXY='*'
copy() { skopeo --insecure-policy copy --quiet --src-tls-verify=false --dest-tls-verify=false "$@"; }
pack() { dir=$1; shift; tar --numeric-owner --sort=name -C "$dir" -c "$@" .; }
pack_pax() { pack "$@" --format=pax --xattrs --xattrs-include='*' --sparse; }

# Buildah compares the container's files with those of its image, and writes a whiteout for what is gone.
buildah() { command buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs "$@"; }
container=$(buildah from scratch)
buildah add --quiet "$container" base /
cp -a lower/data "$(buildah mount "$container")"
container=$(buildah from "$(buildah commit --quiet "$container")")
root=$(buildah mount "$container")
rm -r "$root/data/deleted" "$root/data/replaced" "$root/data/becomes-directory"
cp -a --remove-destination upper/data "$root"
buildah config --user "$user" --workingdir "$work_dir" --env "$variable" --entrypoint '["/inspect"]' \
    --cmd "[\"$argument\"]" "$container"
buildah commit --quiet --tls-verify=false "$container" "docker://$repository:buildah"

# `umoci insert` does not pad the last file of a layer.
umoci init --layout umoci
umoci new --image umoci:latest
umoci insert --image umoci:latest base /
umoci insert --image umoci:latest lower/data /data
umoci insert --image umoci:latest --whiteout /data/deleted
umoci insert --image umoci:latest upper/data /data
umoci insert --image umoci:latest inspect /data/last
umoci config --image umoci:latest --config.user "$user" --config.workingdir "$work_dir" --config.env "$variable" \
    --config.entrypoint /inspect --config.cmd "$argument"
copy oci:umoci:latest "docker://$repository:umoci"

# Without a base, crane leaves the platform empty.
pack base > base.tar
pack_pax lower > lower.tar
pack_pax upper --sparse-version=0.1 > upper.tar
"$crane" append --insecure --new_layer base.tar --new_layer lower.tar --new_layer upper.tar --new_tag "$repository:crane"
"$crane" mutate --insecure --user "$user" --workdir "$work_dir" --env "$variable" --entrypoint /inspect \
    --cmd "$argument" "$repository:crane"

# push_layers TAG COMPRESSOR ARCHIVE... pushes archives exactly as the compressor has written them.
push_layers() {
    tag=$1 compressor=$2 layers='' diff_ids=''
    shift 2
    mkdir "$tag"
    for archive; do
        $compressor < "$archive" > blob
        layers=$layers${layers:+,}$(add_blob layer.v1.tar+gzip)
        diff_ids=$diff_ids${diff_ids:+,}\"sha256:$(sha256sum < "$archive" | cut -c-64)\"
    done

    "$crane" config --insecure "$repository:crane" |
        jq --argjson ids "[$diff_ids]" '{ os: "linux", architecture, config, rootfs: { type: "layers", diff_ids: $ids } }' > blob
    printf '{"schemaVersion": 2, "mediaType": "%s", "config": %s, "layers": [%s]}' \
        application/vnd.oci.image.manifest.v1+json "$(add_blob config.v1+json)" "$layers" > "$tag/manifest.json"
    copy --preserve-digests "dir:$tag" "docker://$repository:$tag"
}
add_blob() {
    digest=$(sha256sum < blob | cut -c-64)
    cp blob "$tag/$digest"
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s}' "$1" "$digest" "$(wc -c < blob)"
}

# GNU's own format has no extended attributes, and Docker does not read its sparse files.
pack upper --format=gnu > gnu.tar
mkdir -p notes/data/notes
cp -a lower/data/. notes/data/notes
pack_pax notes > notes.tar
push_layers gnu-tar gzip base.tar notes.tar gnu.tar
push_layers pax-xz 'xz -0' base.tar lower.tar upper.tar
push_layers pax-bzip2 bzip2 base.tar upper.tar

# The tag `test` comes last in the index of the layout.
copy "docker://$repository:buildah" oci:images/layout:latest
copy "docker://$repository:umoci" oci:images/layout:test
copy "docker://$repository:crane" oci:images/single:v2
copy "docker://$repository:umoci" oci-archive:images/oci-archive.tar
copy "docker://$repository:buildah" docker-archive:images/docker-archive.tar
copy --dest-compress-format zstd "docker://$repository:buildah" oci:zstd:latest
copy --preserve-digests oci:zstd:latest "docker://$repository:zstd"

cp -a base images/rootfs
cp -a lower/data images/rootfs
pack_pax images/rootfs > rootfs.tar
