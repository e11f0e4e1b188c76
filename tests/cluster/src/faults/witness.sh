# Precedes the script of each task. It appends what the task sees to the file $WITNESS, and waits at its gate.
# It uses only the shell's own commands, which is cheap, and works in an image that has nothing else.
record() { echo "$*" >> "$WITNESS"; }

record "start $NAME"
echo "first line of $NAME, with $PASSWORD"

while read -r key value _; do
    case $key in
        Uid:) [ "$value" != 0 ] || record "saw $NAME root" ;;
        CapEff: | NoNewPrivs: | Seccomp_filters:) record "saw $NAME $key $value" ;;
    esac
done < /proc/self/status

while read -r _ _ _ _ path options _; do
    case $options in ro*) mode=ro ;; *) mode=rw ;; esac
    case $path in
        /berth* | /dev* | /etc* | /proc* | /sys*) record "mount $NAME $path $mode" ;;
        /*/*) ;;
        *) record "mount $NAME $path $mode" ;;
    esac
done < /proc/self/mountinfo

for limit in memory.max pids.max memory/memory.limit_in_bytes pids/pids.max; do
    [ -r /sys/fs/cgroup/$limit ] && read -r value < /sys/fs/cgroup/$limit && record "saw $NAME $limit $value"
done
for file in hosts passwd resolv.conf; do
    [ -s /etc/$file ] && record "saw $NAME $file"
done
record "saw $NAME password $PASSWORD"

[ -z "$GATE" ] || read -r _ < "$WITNESS.$GATE"
