#!/bin/sh
# Configure one of the Vagrantfile's three legion nodes. Run as root:
#
#   sh node.sh NETWORK VALOR
#
# NETWORK is the first three octets of the private network. The node with the highest VALOR
# (priority) becomes the lord (leader) and runs a daemon that logs one line per minute.

set -eu

network=$1 valor=$2
link=$(ip -oneline address show to "$network.0/24" | awk '{print $2; exit}')

cat >/etc/lowsuper/legion.ini <<INI
[uwsgi]
; Route the multicast group over the private network instead of the default route.
exec-asap = ip route replace 225.1.1.1 dev $link
legion-mcast = mylegion 225.1.1.1:9191 $valor aes-256-gcm:a-secret-that-three-machines-share
legion-quorum = mylegion 2

[daemon:beat]
command = sh -c 'while :; do echo "the lord is \$(hostname)"; sleep 60; done'
legion = mylegion
INI
systemctl enable --now lowsuper@legion
lowsuper legion
