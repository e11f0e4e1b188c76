#!/bin/sh
# start-server.sh DISTRIBUTION DIR PORT [-ESETTING=VALUE...]
#
# Runs Elasticsearch or OpenSearch in DIR until it receives SIGTERM. Files that DIR/config already has are kept.
# Both refuse to run as root, and another user may be unable to read the distribution, so it is copied.
set -eu
distribution=$1 dir=$2 port=$3
shift 3
mkdir -p "$dir/plugins" "$dir/tmp"
tar -C "$distribution" -cf - . | tar -C "$dir" --skip-old-files -xf -
cd "$dir"

program=bin/opensearch
if [ -f bin/elasticsearch ]; then program=bin/elasticsearch; fi
java=$BERTH_TEST_JAVA_17
options="-Xms512m -Xmx512m -XX:TieredStopAtLevel=1"
export ES_JAVA_HOME="$java" ES_JAVA_OPTS="$options" ES_TMPDIR="$dir/tmp"
export OPENSEARCH_JAVA_HOME="$java" OPENSEARCH_JAVA_OPTS="$options" OPENSEARCH_TMPDIR="$dir/tmp"

set -- bash "$program" -Ediscovery.type=single-node -Enetwork.host=127.0.0.1 -Ehttp.port="$port" -Etransport.port=0 \
    -Ecluster.routing.allocation.disk.threshold_enabled=false "$@"
if [ "$(id -u)" = 0 ]; then
    chown -R nobody .
    set -- setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups "$@"
fi
exec "$@"
