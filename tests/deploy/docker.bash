# shellcheck shell=bash
# A Docker engine for the scripts that run packaging/compose.

diagnose() {
    tail -n 20 /var/log/*.log
    docker compose --project-name berth ps --all
    docker compose --project-name berth logs --tail 30
}

# Starts the engine, and loads the images in a directory.
start_docker() {
    # Docker 20.10 gives a privileged container every capability, and fails if the host withholds one.
    cat >/tmp/runc <<'END'
#!/bin/bash
spec=
if [[ $* =~ --bundle\ ([^ ]+) ]]; then spec=${BASH_REMATCH[1]}/config.json; fi
if [[ $* =~ --process\ ([^ ]+) ]]; then spec=${BASH_REMATCH[1]}; fi
if [ "$spec" ] && ! setpriv --dump | grep -q '^Capability bounding set:.*sys_resource'; then
    sed -i 's/,"CAP_SYS_RESOURCE"//g' "$spec"
fi
exec runc "$@"
END
    chmod +x /tmp/runc

    rm -rf /etc/docker
    dockerd --exec-opt native.cgroupdriver=cgroupfs --add-runtime wrapped=/tmp/runc --default-runtime wrapped &>/var/log/dockerd.log &
    mkdir -p ~/.docker/cli-plugins
    ln -s "$(command -v docker-compose)" ~/.docker/cli-plugins/
    eventually docker info
    for image in "$1"/*.image.tar.gz; do docker load --input "$image"; done
}
