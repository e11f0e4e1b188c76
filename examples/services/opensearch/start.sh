#!/bin/sh
# Starts OpenSearch from a read-only installation, with the task's working directory as its configuration directory.
set -eu
cp "$OPENSEARCH_HOME/config/log4j2.properties" .
export OPENSEARCH_PATH_CONF="$PWD" OPENSEARCH_TMPDIR=/tmp
if [ ! -d "$OPENSEARCH_HOME/jdk" ]; then
    java=$(readlink -f "$(command -v java)")
    export OPENSEARCH_JAVA_HOME="${java%/bin/java}"
fi
exec "$OPENSEARCH_HOME/bin/opensearch"
