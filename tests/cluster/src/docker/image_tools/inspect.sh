#!/bin/sh
# Prints the settings of this process, and everything about the files in /data.
echo "$(id -u) $(id -g) ${NO_GROUPS-$(id -G)} in $PWD with ${NOTE-no note} and $# arguments: $*"

cd /data
{
    find . -mindepth 1 -type d -exec stat -c '%n %F %a %u:%g %y' {} +
    find . ! -type d -exec stat -c '%N %F %a %u:%g %y, %s bytes, %h links' {} +
    find . -type f -exec md5sum {} +
    find . -type f -exec getfattr --dump --encoding=hex --match='^user\.|capability' {} + |
        awk '/^# file/ { file = $0; next } NF { print file, $0 }'
} 2>/dev/null | sort
