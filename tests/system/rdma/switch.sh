#!/bin/sh
# The guest's RDMA network: rxe1 (prefill) and rxe2 (decode), each with a cable to one bridge.
# The faults strike decode's cable. For real NICs, name a program with the same commands in RDMA_SWITCH.
set -eu
case $1 in
down) # decode's port loses its carrier
    # A NIC then discards what it sends. Soft-RoCE fails the queue pair, for which UCX aborts the process.
    tc filter add dev nic2 egress matchall action trap
    ip link set cable2 down ;;
drop) # packets are dropped silently
    ip link set cable2 nomaster ;;
up) # undo both
    ip link set cable2 master rdma up
    until grep -q up /sys/class/net/nic2/operstate; do sleep 0.1; done
    tc filter delete dev nic2 egress ;;
limit) # decode receives at most $2 kbit/s, without loss; 0 lifts the limit
    tc qdisc replace dev cable2 root tbf rate "$(($2 ? $2 : 10000000))kbit" burst 32k limit 64m ;;
build)
    # Soft-RoCE sends only from the first network namespace, so both addresses are local ones there.
    ip link set lo up
    ip link add rdma up type bridge
    for own in 1 2; do
        other=$((3 - own))
        ip link add "nic$own" address "02:00:00:00:00:0$own" mtu 4200 type veth peer name "cable$own" mtu 4200
        echo 1 > "/proc/sys/net/ipv4/conf/nic$own/accept_local"
        echo 1 > "/proc/sys/net/ipv6/conf/nic$own/disable_ipv6"
        ip link set "cable$own" master rdma up
        ip link set "nic$own" up
        ip address add "10.1.0.$own/24" dev "nic$own"
        ip neighbour add "10.1.0.$other" lladdr "02:00:00:00:00:0$other" dev "nic$own"
        rdma link add "rxe$own" type rxe netdev "nic$own"
    done
    tc qdisc add dev nic2 clsact ;;
*) echo "usage: $0 down | drop | up | limit KBIT | build" >&2; exit 2 ;;
esac
