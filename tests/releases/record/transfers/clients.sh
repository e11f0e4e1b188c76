# The functions with which the scripts of a part inspect the stores. None of them uses Berth.
# HOST is the address of the part's servers, and SAS a signature for the Azure account.
set -euo pipefail
export LC_ALL=C.UTF-8 TZ=UTC

pg() {
    "$BERTH_TEST_POSTGRES/psql" -XAtq -v ON_ERROR_STOP=1 -h "$HOST" -p 6101 -U postgres ${1:+-c "$1"}
}

mysql() {
    mariadb --no-defaults -Ns --default-character-set=utf8mb4 -h "$HOST" -P 6102 -u root shop ${1:+-e "$1"}
}

# azure PORT PATH [CURL_ARGUMENT..]
azure() {
    local separator='?'
    [[ $2 != *'?'* ]] || separator='&'
    curl -fsS -H 'x-ms-version: 2021-12-02' "http://$HOST:$1/acme/$2$separator$SAS" "${@:3}"
}

blob() { azure 6103 "$@"; }
queue() { azure 6104 "$@"; }

# put_blob PATH [CURL_ARGUMENT..] uploads stdin.
put_blob() { blob "$@" -X PUT -H 'x-ms-blob-type: BlockBlob' --data-binary @-; }

put_blob_with_properties() {
    put_blob "$@" -H 'Content-Type: text/csv' -H 'x-ms-meta-team: ops' -H 'x-ms-tags: stage=raw' \
        -H 'x-ms-blob-cache-control: no-cache' -H 'x-ms-blob-content-language: de' \
        -H 'x-ms-blob-content-disposition: attachment'
}

# Prints the name and the version of each blob in a container.
blobs() {
    blob "$1?restype=container&comp=list" | sed 's|<Blob>|\n|g' |
        sed -nE 's|^<Name>([^<]*)</Name>.*<Etag>([^<]*)</Etag>.*|\1\t\2|p'
}

# Prints the name and the version of each file in a directory.
files() { find "$1" -type f -printf '%P\t%i %C@\n'; }

# `remember files DIR` notes the versions, and `written files DIR` names the files that have another one since.
remember() { "$@" | sort > remembered; }
written() { "$@" | sort | comm -13 remembered - | cut -f1; }

# Describes the names, modes, owners, times and contents in a directory. Further arguments are tests of `find`.
describe() (
    cd "$1"
    stat -c %a .
    {
        find . -mindepth 1 ! -type p "${@:2}" -printf '%p %y %m %U:%G %T@ %l\n'
        find . -type f "${@:2}" -exec sha256sum {} +
    } | sort | cat -v
)

# Describes the hard links, holes, extended attributes and ACLs in a directory.
describe_attributes() (
    cd "$1"
    find . -type f -links +1 -printf '%p has %n names\n' | sort
    find . -type f -name 'sparse*' -printf '%p %S\n' | awk '$2 < 0.5 { print $1, "has holes" }'
    find . -mindepth 1 -print0 | sort -z | xargs -0 getfattr -hd -e hex -m '^(user\.team|system\.posix_acl)'
)
