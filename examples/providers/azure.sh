#!/bin/sh
# A provider for Azure virtual machines (docs/concepts/pools.md). It has not been tested against the real service.
#
#   [cloud]
#   kind = "command"
#   command = ["/etc/berth/azure.sh"]
#
#   [cloud.env]
#   GROUP = "berth-nodes"
#   SIZE = "Standard_D4s_v5"
#   IMAGE = "/subscriptions/.../galleries/acme/images/berth-node"
#   SUBNET = "/subscriptions/.../virtualNetworks/acme/subnets/nodes"
#   SSH_KEY = "/etc/berth/nodes.pub"
#   AZURE_CONFIG_DIR = "/tmp/azure"
#
# The servers' managed identity must be allowed to manage virtual machines in the group, read the image and join the subnet.
# The image must have cloud-init and the Berth package installed, `join` set in /etc/berth/berth.toml, and the agent disabled.
# Like a host name, the pool name must not contain `_`.
set -eu
action=$1 instance=$2 pool=$3

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
vm() { az vm "$@" --resource-group "$GROUP" --name "$instance" --only-show-errors; }

az account show --output none 2>/dev/null || az login --identity --output none

# A failed call leaves the state unknown, unless the error is that this virtual machine was not found.
power="instanceView.statuses[?starts_with(code, 'PowerState/')].code"
if ! state=$(vm get-instance-view --query "$power" --output tsv 2>"$scratch/errors"); then
    grep -q "(ResourceNotFound).*virtualMachines/$instance'" "$scratch/errors" || { cat "$scratch/errors" >&2; exit 1; }
    state=absent
fi

case $action:${state#PowerState/} in
add:absent)
    # cloud-init runs this on the first boot only, so the settings must survive a reboot.
    cat >"$scratch/start" <<END
#!/bin/sh
mkdir -p /etc/systemd/system/berth-agent.service.d
printf '[Service]\nEnvironment=BERTH_AGENT_NAME=$instance BERTH_AGENT_POOL=$pool\n' >/etc/systemd/system/berth-agent.service.d/pool.conf
systemctl enable berth-agent
systemctl start --no-block berth-agent
END
    # By default, a public address, a security group, the disk and the network interface would outlive the instance.
    vm create --image "$IMAGE" --size "$SIZE" --subnet "$SUBNET" --custom-data "$scratch/start" \
        --admin-username azureuser --ssh-key-values "$SSH_KEY" \
        --public-ip-address '' --nsg '' --os-disk-delete-option Delete --nic-delete-option Delete --output none
    ;;
status:absent | status:stopped | status:deallocated | remove:absent)
    echo off
    ;;
remove:*)
    # The next call confirms the deletion.
    vm delete --yes
    ;;
esac
