#!/bin/sh
# Starts OpenSearch from a read-only installation, with the task's working directory as its configuration directory.
set -eu
cp "$OPENSEARCH_HOME/config/log4j2.properties" .
export OPENSEARCH_PATH_CONF="$PWD" OPENSEARCH_TMPDIR=/tmp
exec "$OPENSEARCH_HOME/bin/opensearch"
