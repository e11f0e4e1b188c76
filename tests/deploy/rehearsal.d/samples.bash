# shellcheck shell=bash
# Records what each of Berth's daemons uses.

SAMPLES=/var/log/samples.tsv

# Prints a row for a process. The disk and the processes are those of its container.
sample_process() {
    local pid=$1 proc=/proc/$1 daemon memory cpu descriptors mounts processes disk
    daemon=$(<"$proc/root/etc/hostname") || return
    case $(tr '\0' ' ' <"$proc/cmdline") in
    *berth-search*) daemon+=/search ;;
    *'berth proxy'*) daemon+=/proxy ;;
    esac

    memory=$(awk -v OFS='\t' '{ of[$1] = $2 } END { print of["VmRSS:"] / 1024, of["RssAnon:"] / 1024, of["Threads:"] }' "$proc/status") || return
    cpu=$(awk '{ print ($14 + $15) / 100 }' "$proc/stat") || return
    descriptors=("$proc"/fd/*)
    mounts=$(wc -l <"$proc/mountinfo") || return
    processes=$(pgrep --count --ns "$pid" --nslist pid)
    disk=$(du -sxm "$proc/root/var/lib/berth/" | cut -f 1) || true

    local IFS=$'\t'
    local row=("$SECONDS" "$daemon" "$pid" "$memory" "${#descriptors[@]}" "$mounts" "$processes" "$disk" "$cpu")
    echo "${row[*]}"
}

sample() {
    local pid
    [ -e $SAMPLES ] || tr ' ' '\t' <<<'second daemon pid rss_mib anon_mib threads fds mounts processes disk_mib cpu_s' >$SAMPLES

    # A process can disappear at any time, and `$(<FILE)` then ends the shell that it is in.
    for pid in $(pgrep --full '^\S*berth( server| agent| proxy|-search)\b'); do
        (sample_process "$pid") >>$SAMPLES 2>/dev/null || true
    done

    # This shows which directories grow.
    { du -xk --max-depth 3 "$VOLUMES"/berth_{server,agent}-?/_data 2>/dev/null || true; } |
        sed "s|^|$SECONDS\t|; s|$VOLUMES/berth_||; s|/_data||" >>/var/log/directories.tsv
}

# Prints seven evenly spaced samples of each daemon.
print_samples() {
    awk -F '\t' '
        NR == 1 { split($0, heading); next }
        { rows[$2, ++count[$2]] = $0 }
        END {
            for (daemon in count) for (column = 1; column <= 11; column++) {
                if (column == 2) continue
                printf "%-16s %-10s", daemon, heading[column]
                for (part = 0; part <= 6; part++) {
                    split(rows[daemon, 1 + int((count[daemon] - 1) * part / 6)], row)
                    printf " %7.0f", row[column]
                }
                print ""
            }
        }' $SAMPLES | sort --stable --key 1,1
}
